"""Chooses the device and the precision of a network."""

import logging
import os
import shutil
import subprocess
from collections.abc import Callable

import torch

from galampi.environments.simulators import Spaces
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.policy import make_network
from galampi.learning.torch_switches import with_default_switches

log = logging.getLogger(__name__)


_MIN_FLOPS = 20e6
"""Operations of an env step from which `auto` takes a GPU. A core needs about as long for them as a GPU to answer."""


def gains_from_gpu(job: Job, spaces: Spaces) -> bool:
    """Return whether the network has so much to compute in an env step of a rank that a GPU is faster."""
    if not job.learner.uses_gpu:
        return False
    # This imports triton, which is slow, and which reports leaks at the exit if `heavy_imports` has frozen it.
    from torch.utils.flop_counter import FlopCounterMode

    network = make_network(job, *spaces, job.seed)
    with FlopCounterMode(display=False) as counter:
        with_default_switches(lambda: network(torch.zeros(2, *network.encoding.shape)))()
    return bool(counter.get_total_flops() / 2 * job.environment.num_envs >= _MIN_FLOPS)


def resolve_device(name: str, local_rank: int = 0, gains: Callable[[], bool] = lambda: True) -> str:
    """Return the device to compute on; `auto` takes a GPU if torch can use one, and the others raise UserError.

    `auto` stays on the CPU unless the network `gains` from a GPU. The ranks of a node, numbered by `local_rank`, take
    its GPUs round-robin.
    """
    if name == "cpu" or (name == "auto" and _may_have_gpu() and not gains()):
        return "cpu"
    reason = explain_unusable_gpu(local_rank)
    if torch.cuda.is_available() and not reason:
        return _gpu_of(local_rank)
    if name != "auto":
        raise UserError(f"device is {name!r}, but {reason or 'torch finds no GPU here'}; must be 'cpu' or 'auto'")
    if reason and local_rank < max(1, torch.cuda.device_count()):
        log.warning("the network runs on the processor, because %s", reason)
    return "cpu"


def _may_have_gpu() -> bool:
    """Return whether this node may have a GPU, without starting CUDA."""
    return torch.cuda.device_count() > 0 or shutil.which("nvidia-smi") is not None


def _gpu_of(local_rank: int) -> str:
    return f"cuda:{local_rank % _count_gpus()}"


def _count_gpus() -> int:
    # Before CUDA has started, torch asks NVML, which also counts the GPUs that MPS does not serve.
    torch.cuda.init()  # type: ignore[no-untyped-call]
    return torch.cuda.device_count()


def visible_gpus() -> list[str]:
    """Return the UUIDs of the GPUs that this process sees, as NVML writes them."""
    num_gpus = _count_gpus() if torch.cuda.is_available() else 0
    return [f"GPU-{torch.cuda.get_device_properties(index).uuid}" for index in range(num_gpus)]


def explain_unusable_gpu(local_rank: int) -> str:
    """Return why torch cannot compute on the GPU of a rank; '' if it can, or if there is none, or it is hidden."""
    build = f"for CUDA {torch.version.cuda}" if torch.version.cuda else "without CUDA"
    problem = f"torch {torch.__version__}, built {build}, cannot use this node's"
    if torch.cuda.is_available():
        gpu = "GPU"
        try:
            # torch also finds a GPU for which it has no kernels.
            torch.ones(1, device=(gpu := _gpu_of(local_rank))).item()
        except RuntimeError as error:
            return f"{problem} {gpu} ({str(error).splitlines()[0]})"
        return ""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1", "NoDevFiles"):
        return ""
    command = "nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return ""
    name, _, driver = listed.partition("\n")[0].rpartition(", ")
    return name and f"{problem} {name} with driver {driver}"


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
