"""Device and precision of a network."""

import torch

from galampi.errors import UserError


def resolve_device(name: str, local_rank: int = 0, *, is_small: bool = False) -> str:
    """Return the device to compute on; `auto` takes a GPU if there is one, and `cuda` raises UserError if not.

    `auto` leaves a network that `is_small` on the CPU. The ranks of a node, numbered by `local_rank`, take its GPUs
    round-robin.
    """
    available = torch.cuda.is_available()
    if name == "cuda" and not available:
        raise UserError("device is 'cuda', but torch finds no GPU here; must be 'cpu' or 'auto'")
    if name == "cpu" or not available or (name == "auto" and is_small):
        return "cpu"
    return f"cuda:{local_rank % torch.cuda.device_count()}"


def resolve_precision(name: str, device: str, *, convolutions: bool) -> str:
    """Return the precision to compute in.

    `auto` takes bfloat16 for large convolutions (see `has_large_convolutions`) on a device that is fast with it.
    """
    if name != "auto":
        return name
    if device.startswith("cuda"):
        is_fast = torch.cuda.is_bf16_supported(including_emulation=False)
    else:
        is_fast = has_fast_bfloat16()
    return "bfloat16" if convolutions and is_fast else "float32"


def has_fast_bfloat16() -> bool:
    """Return whether this processor has the AVX-512 instructions for bfloat16."""
    return bool(torch.cpu._is_avx512_bf16_supported())
