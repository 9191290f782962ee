"""Stand-ins for CUDA's graphs, events and asynchronous copies, after the rules of its programming guide.

A capture computes nothing. A replay repeats its operations on the same memory and with the same constants. A copy from
or to registered memory ends as late as it may.
"""

from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only


class Stream:
    """The only stream. It counts the waits of the host, and the replays."""

    def __init__(self):
        self.num_waits = self.num_replays = self.debug_mode = 0
        self.is_capturing, self.copies, self.registered = False, [], {}

    def wait(self, name="synchronize"):
        if self.is_capturing:
            raise AssertionError(f"{name}: operation not permitted when stream is capturing")
        if self.debug_mode == "error":
            raise RuntimeError(f"{name}: called a synchronizing CUDA operation")
        self.num_waits += 1
        self.finish_copies()

    def finish_copies(self):
        with torch._C.DisableTorchFunction():
            while self.copies:
                self.copies.pop(0)()

    def is_registered(self, tensor):
        return any(start <= tensor.data_ptr() < start + size for start, size in self.registered.items())

    def register(self, address, size, flags):
        self.registered[address] = size
        return 0

    def unregister(self, address):
        assert not self.copies
        del self.registered[address]

    def record_event(self):
        return Event()


STREAM = Stream()


class Event:
    was_asked = False

    def record(self): ...

    def synchronize(self): ...

    def query(self):
        if self.was_asked:
            STREAM.finish_copies()
        self.was_asked = True
        return not STREAM.copies


class Graph(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operations, self.overwritten = [], []

    def __torch_dispatch__(self, function, types, arguments=(), options=None):
        options = options or {}
        given = dict(zip((each.name for each in function._schema.arguments), arguments, strict=False)) | options
        for each in function._schema.arguments:
            if each.alias_info and each.alias_info.is_write:
                self.overwritten += [(x.detach(), x.clone()) for x in tree_leaves(given[each.name])]
        result = function(*arguments, **options)
        if not function.is_view:
            # The processor's LSTM returns its workspace only with gradients enabled.
            function = torch.set_grad_enabled(torch.is_grad_enabled())(function.__call__)
            self.operations.append((function, *tree_map_only(Tensor, Tensor.detach, (arguments, options, result))))
        return result

    @torch.no_grad()
    def replay(self):
        STREAM.num_replays += 1
        with torch._C.DisableTorchFunction():
            for function, arguments, options, result in self.operations:
                for old, new in zip(tree_leaves(result), tree_leaves(function(*arguments, **options)), strict=True):
                    if isinstance(old, Tensor):
                        old.copy_(new)


@contextmanager
def capture(graph, **_):
    STREAM.is_capturing = True
    try:
        with graph:
            yield
    finally:
        STREAM.is_capturing = False
        with torch.no_grad(), torch._C.DisableTorchFunction():
            for tensor, values in reversed(graph.overwritten):
                tensor.copy_(values)


CALLS = {
    "CUDAGraph": Graph,
    "Event": Event,
    "Stream": lambda: STREAM,
    "cudart": lambda: SimpleNamespace(cudaHostRegister=STREAM.register, cudaHostUnregister=STREAM.unregister),
    "current_stream": lambda device=None: STREAM,
    "get_sync_debug_mode": lambda: STREAM.debug_mode,
    "graph": capture,
    "set_sync_debug_mode": lambda mode: setattr(STREAM, "debug_mode", mode),
    "stream": nullcontext,
    "synchronize": lambda device=None: STREAM.wait(),
}
