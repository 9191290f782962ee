"""The cache of compiled code."""

import fcntl
import os
import signal
import subprocess
import sys
import tempfile

import pytest

from galampi.errors import UserError
from galampi.learning.compiler import cache_folder, compiled
from galampi.runtime.stop_signals import StopSignals


@pytest.mark.slow
def test_processes_that_start_together_compile_each_function_once(tmp_path):
    """The home folder cannot be written, and the user has switched numba off for a simulator."""
    (tmp_path / "home").touch()
    settings = {"XDG_CACHE_HOME": f"{tmp_path}/home/cache", "TMPDIR": str(tmp_path), "NUMBA_DISABLE_JIT": "1"}
    command = [sys.executable, "-c", "import galampi.learning.vectors, numba; assert numba.config.DISABLE_JIT"]
    env = os.environ | settings | {"NUMBA_DEBUG_CACHE": "1"}
    processes = [subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    output = "".join(process.communicate()[0] for process in processes)
    assert [process.returncode for process in processes] == [0, 0, 0]
    num_functions = len(list(tmp_path.rglob("*.nbc")))
    assert output.count("data saved") == num_functions > 5
    assert output.count("data loaded") == 2 * num_functions


@pytest.mark.slow
def test_loading_from_the_cache_does_not_prepare_to_compile():
    code = "import sys, galampi.learning; sys.exit('numba.np.linalg' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_cache_of_another_user_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert cache_folder.__wrapped__().parent == tmp_path / "galampi"
    monkeypatch.setattr(os, "getuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(UserError, match="set XDG_CACHE_HOME"):
        cache_folder.__wrapped__()


def doubled(x: float) -> float:
    return 2 * x


@pytest.fixture
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cache_folder.cache_clear()
    yield cache_folder()
    cache_folder.cache_clear()


@pytest.mark.parametrize("ending", ["nbi", "nbc"])
@pytest.mark.parametrize("kept_share", [0, 0.5])
def test_damaged_file_of_the_cache_is_replaced(own_cache, ending, kept_share):
    compiled(doubled)
    (path,) = own_cache.rglob(f"*.{ending}")
    os.truncate(path, int(kept_share * path.stat().st_size))
    assert compiled(doubled)(2.0) == 4
    assert not compiled(doubled).stats.cache_misses


@pytest.mark.parametrize("is_signalled", [False, True])
def test_held_lock_does_not_block_the_start(own_cache, monkeypatch, caplog, is_signalled):
    signals = StopSignals()
    if is_signalled:
        signal.raise_signal(signal.SIGTERM)
    else:
        monkeypatch.setattr("galampi.learning.compiler._MAX_WAIT_S", 0.1)
    with (own_cache / "doubled.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            assert compiled(doubled)(2.0) == 4
        finally:
            signals.release()
    assert (f"{lock.name}: another process has held this lock" in caplog.text) != is_signalled
