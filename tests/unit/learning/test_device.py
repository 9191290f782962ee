"""The choice of a device."""

import pytest
import torch

from galampi.errors import UserError
from galampi.learning.networks.device import resolve_device

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device"


def test_gpu_without_kernels_is_not_taken(monkeypatch, caplog) -> None:
    """The second GPU is too old for the installed torch, as a V100 is for CUDA 13."""

    def ones(size, device):
        if device == "cuda:1":
            raise RuntimeError(f"{NO_KERNEL}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")
        return torch.zeros(size)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch, "ones", ones)
    assert [resolve_device("auto", rank) for rank in range(4)] == ["cuda:0", "cpu"] * 2
    assert caplog.text.count(NO_KERNEL) == 1
    with pytest.raises(UserError, match=rf"^device is 'cuda', but torch .* cuda:1 \({NO_KERNEL}\); must be"):
        resolve_device("cuda", 1)
