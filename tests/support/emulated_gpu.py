"""A GPU without hardware: some CPU storages count as `cuda:0`, and operations on them obey CUDA's rules on devices.

As a plugin, `pytest -p support.emulated_gpu`, it holds for the main thread of the whole session.
"""

from types import SimpleNamespace

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from support.emulated_cuda_calls import CALLS, STREAM

PROPERTIES = {"device": torch.device("cuda:0"), "is_cuda": True, "is_cpu": False}
ANY_DEVICES = (
    "__get__",
    "__set__",
    "device",
    "_parse_to",
    "view_as",
    "expand_as",
    "_has_compatible_shallow_copy_type",
)
READS = (
    "item",
    "tolist",
    "nonzero",
    "masked_select",
    "unique",
    "equal",
    "__bool__",
    "__float__",
    "__int__",
    "__index__",
)


def tensors_in(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def storage_of(tensor):
    return (tensor._values() if tensor.is_sparse else tensor).untyped_storage()


def is_on_gpu(tensor):
    return getattr(storage_of(tensor), "is_on_gpu", False)


def place(value, on_gpu):
    for tensor in tensors_in(value):
        storage_of(tensor).is_on_gpu = on_gpu
    return value


def move(tensor, to_gpu, dtype=None, non_blocking=False):
    if to_gpu != is_on_gpu(tensor) and not tensor.requires_grad:
        return copy(place(torch.empty_like(tensor, dtype=dtype), to_gpu), tensor, non_blocking)
    if to_gpu != is_on_gpu(tensor):
        STREAM.wait("to")
    return place(tensor.to(dtype or tensor.dtype, copy=to_gpu != is_on_gpu(tensor)), to_gpu)


def copy(target, source, non_blocking=False):
    if is_on_gpu(target) == is_on_gpu(source):
        return target.copy_(source)
    if not non_blocking or STREAM.is_capturing:
        STREAM.wait("copy_")
    elif STREAM.is_registered(target):
        STREAM.copies.append(lambda values=source.clone(): target.copy_(values))  # noqa: B008
        return target
    elif STREAM.is_registered(source):
        STREAM.copies.append(lambda values=source.clone(): torch.testing.assert_close(source, values))  # noqa: B008
    return target.copy_(source)


def waits(name, arguments):
    """Return whether an operation with tensors of the GPU makes the host wait."""
    if name not in ("__getitem__", "__setitem__"):
        return name in READS
    for index in arguments[1] if isinstance(arguments[1], tuple) else [arguments[1]]:
        if isinstance(index, list | np.ndarray):
            return True
        if isinstance(index, Tensor) and (not is_on_gpu(index) or index.dtype == torch.bool or not index.ndim):
            return True
    # torch copies a single number from the host, and fills a larger part by a kernel.
    return name == "__setitem__" and not isinstance(arguments[2], Tensor) and not arguments[0][arguments[1]].ndim


class EmulatedGpu(TorchFunctionMode):
    def __torch_function__(self, function, types, arguments=(), options=None):
        name, options = function.__name__, {key: value for key, value in (options or {}).items() if key != "pin_memory"}
        if name == "__get__" and function.__self__.__name__ in PROPERTIES and is_on_gpu(arguments[0]):
            return PROPERTIES[function.__self__.__name__]
        if name in ANY_DEVICES:
            return function(*arguments, **options)
        if name == "copy_":
            return copy(*arguments, **options)
        if name == "pin_memory":
            return arguments[0].clone()
        if name in ("numpy", "__array__") and is_on_gpu(arguments[0]):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if name in ("cpu", "cuda"):
            return move(arguments[0], name == "cuda")
        if name == "to":
            if others := tensors_in(arguments[1:]):
                return move(arguments[0], is_on_gpu(others[0]), others[0].dtype)
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(
                *arguments[1:], **{key: options[key] for key in options.keys() - {"copy"}}
            )
            if device is not None:
                return move(arguments[0], device.type == "cuda", dtype, non_blocking)
        if function is torch.autograd.grad:
            pairs = zip(function(*arguments, **options), arguments[1], strict=True)
            return tuple(each if each is None else place(each.clone(), is_on_gpu(leaf)) for each, leaf in pairs)
        if (device := options.get("device")) is not None:
            return place(function(*arguments, **options | {"device": "cpu"}), torch.device(device).type == "cuda")
        operands = tensors_in([arguments, options])
        if not any(map(is_on_gpu, operands)):
            return function(*arguments, **options)
        if waits(name, arguments):
            STREAM.wait(name)
        if name in ("__getitem__", "__setitem__") and is_on_gpu(arguments[0]):
            operands = tensors_in([arguments[0], arguments[2:]])  # Indices may be on the host.
        if any(each.ndim and not is_on_gpu(each) for each in operands) or options.get("generator"):
            raise RuntimeError(f"{name}: Expected all tensors to be on the same device, but found cuda:0 and cpu")
        return place(function(*arguments, **options), True)


def flatten_parameters(layer):
    """Move the weights of a recurrent layer to new memory, as cuDNN does."""
    with torch.no_grad():
        for weight in layer.parameters():
            if weight.is_cuda:
                weight.data = weight.clone()


def pytest_configure():
    answers = {"is_available": True, "device_count": 1, "init": None, "set_device": None, "is_bf16_supported": True}
    answers["get_device_properties"] = SimpleNamespace(uuid="emulated")
    answers["get_device_name"] = "emulated"
    vars(torch.cuda).update(CALLS)
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *_, answer=answer, **__: answer)
    torch.accelerator.current_accelerator = lambda *_, **__: None  # torch's optimizers would ask its driver.
    torch.nn.RNNBase.flatten_parameters = flatten_parameters
    EmulatedGpu().__enter__()
