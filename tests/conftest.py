"""Options and temporary files of the whole test suite."""

import gc
import os
import tempfile
from pathlib import Path

import pytest
from support.library_records import Recorder


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", default="all", help="quick, promises, more or all; several are joined by commas")
    parser.addoption("--network", action="store_true", help="keep MPI off shared memory, as between nodes")
    parser.addoption("--record", type=Path, metavar="FILE", help="keep what came of the tests marked `library`")


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(100_000)  # With the default of 700, a quarter of torch's import is the garbage collector's.
    if "PYTEST_ISOLATE_MPI_IS_FORKED" in os.environ:
        return  # This process is a rank of a test; its parent has done the setup below.
    folder = tempfile.TemporaryDirectory(prefix="galampi-tests-", ignore_cleanup_errors=True)
    config.add_cleanup(folder.cleanup)
    # Open MPI names session files by process id, and refuses to start if a killed launch left files of that name.
    os.environ["TMPDIR"] = folder.name
    # Tests share the cores, so a rank that waits inside MPICH or Open MPI must leave its core to the others.
    os.environ.setdefault("MPIR_CVAR_CH4_PROGRESS_THROTTLE", "1")
    os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
    # Hide the GPUs unless the command line selects the GPU tests.
    if not any("gpu" in str(argument) for argument in config.args):
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    # Import late: test ranks do not need hypothesis, and it would double their import time.
    from hypothesis import settings

    settings.register_profile("galampi", deadline=None)  # A machine may stall.
    settings.load_profile("galampi")
    if config.getoption("--record"):
        config.pluginmanager.register(Recorder(config.getoption("--record")))
    if config.getoption("--network"):
        from support.simulated_nodes import off_shared_memory

        os.environ.update(off_shared_memory(Path(folder.name)))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Use all cores of this process, up to 8: each worker imports torch."""
    if num_workers := os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS"):
        return int(num_workers)
    from galampi.runtime.launcher import num_cores

    return min(8, num_cores())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = set(config.getoption("--tier").split(","))
    config.hook.pytest_deselected(items=[item for item in items if tiers.isdisjoint(_tiers(item))])
    items[:] = [item for item in items if not tiers.isdisjoint(_tiers(item))]


def _tiers(item: pytest.Item) -> set[str]:
    """Return the tiers that run a test."""
    if _is_slow(item):
        return {"all"}
    if item.get_closest_marker("more") or item.path.parent.name in ("cluster", "network"):
        return {"all", "more", "promises"} if item.get_closest_marker("promise") else {"all", "more"}
    return {"all", "quick"}


def _is_slow(item: pytest.Item) -> bool:
    """Whether a test is marked `slow`, for its number of ranks if the mark names any."""
    mark = item.get_closest_marker("slow")
    return mark is not None and (
        "ranks" not in mark.kwargs or item.callspec.params["mpi_ranks"] in mark.kwargs["ranks"]
    )
