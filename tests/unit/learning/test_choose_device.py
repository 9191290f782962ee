"""The choice of a device."""

import pytest
import torch

from galampi.errors import UserError, describe_hardware_error
from galampi.learning.networks.choose_device import resolve_device

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device"


def test_gpu_without_kernels_is_not_taken(monkeypatch, caplog) -> None:
    """The second GPU is too old for the installed torch, as a V100 is for CUDA 13."""

    def ones(size, device):
        if device == "cuda:1":
            raise RuntimeError(f"{NO_KERNEL}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")
        return torch.zeros(size)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "init", lambda: None)
    monkeypatch.setattr(torch, "ones", ones)
    assert [resolve_device("auto", rank) for rank in range(4)] == ["cuda:0", "cpu"] * 2
    assert caplog.text.count(NO_KERNEL) == 1
    with pytest.raises(UserError, match=rf"^device is 'cuda', but torch .* cuda:1 \({NO_KERNEL}\); must be"):
        resolve_device("cuda", 1)


def test_ranks_take_only_the_gpus_that_cuda_has(monkeypatch):
    """NVML finds the four GPUs of the node, but MPS serves two. torch asks NVML until CUDA has started."""
    started = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", lambda: started.append(True))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2 if started else 4)
    monkeypatch.setattr(torch, "ones", lambda size, device: torch.zeros(size))
    assert resolve_device("cuda", 3) == "cuda:1"


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total"), "GPU is full"),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), "GPU is full"),
        (torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered\nFor debugging"), "GPU has failed"),
        (RuntimeError("cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"), "GPU has failed"),
    ],
)
def test_failure_of_the_gpu_is_one_line(error, words):
    line = describe_hardware_error(error)
    assert words in line and "\n" not in line
    assert not describe_hardware_error(RuntimeError("shapes cannot be multiplied"))
