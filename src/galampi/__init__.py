"""galampi: deep reinforcement learning by gossip between MPI ranks.

Each name below is imported at its first use, so that scripts which only read runs load neither torch nor MPI.
"""

from importlib import import_module
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from galampi.runtime.launcher import prepare_libraries

if TYPE_CHECKING:
    from galampi.analysis.curves import curve, final_return
    from galampi.gossip_optimizer import GossipOptimizer
    from galampi.job import load_job
    from galampi.policies.load_policy import load_policy
    from galampi.policies.make_env import make_env
    from galampi.results import open_run
    from galampi.training import train

__all__ = ["GossipOptimizer", "curve", "final_return", "load_job", "load_policy", "make_env", "open_run", "train"]
__version__ = version("galampi")

_MODULES = {
    "GossipOptimizer": "galampi.gossip_optimizer",
    "curve": "galampi.analysis.curves",
    "final_return": "galampi.analysis.curves",
    "load_job": "galampi.job",
    "load_policy": "galampi.policies.load_policy",
    "make_env": "galampi.policies.make_env",
    "open_run": "galampi.results",
    "train": "galampi.training",
}


def __getattr__(name: str) -> Any:
    """Import a public name at its first use."""
    if name in _MODULES:
        if name in ("GossipOptimizer", "load_policy", "make_env", "train"):
            prepare_libraries()  # Must precede the import of torch.
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module 'galampi' has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
