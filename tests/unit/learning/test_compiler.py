"""The cache of compiled code."""

import os
import subprocess
import sys
import tempfile

import pytest

from galampi.errors import UserError
from galampi.learning.compiler import cache_folder


def test_processes_that_start_together_compile_each_function_once(tmp_path):
    """The home folder cannot be written, and the user has switched numba off for a simulator."""
    (tmp_path / "home").touch()
    settings = {"XDG_CACHE_HOME": f"{tmp_path}/home/cache", "TMPDIR": str(tmp_path), "NUMBA_DISABLE_JIT": "1"}
    command = [sys.executable, "-c", "import galampi.learning, numba; assert numba.config.DISABLE_JIT"]
    env = os.environ | settings | {"NUMBA_DEBUG_CACHE": "1"}
    processes = [subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    output = "".join(process.communicate()[0] for process in processes)
    assert [process.returncode for process in processes] == [0, 0, 0]
    num_functions = len(list(tmp_path.rglob("*.nbc")))
    assert output.count("data saved") == num_functions > 5
    assert output.count("data loaded") == 2 * num_functions


def test_cache_of_another_user_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert cache_folder.__wrapped__().parent == tmp_path / "galampi"
    monkeypatch.setattr(os, "getuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(UserError, match="set XDG_CACHE_HOME"):
        cache_folder.__wrapped__()
