import gc
import subprocess
import sys

import pytest

from galampi.runtime.mpi_start import heavy_imports


def test_garbage_collector_is_off_during_imports() -> None:
    # Use a subprocess, because objects stay frozen after `gc.freeze`.
    code = (
        "import gc\n"
        "from galampi.runtime.mpi_start import heavy_imports\n"
        "before = gc.get_freeze_count()\n"
        "with heavy_imports():\n"
        "    assert not gc.isenabled()\n"
        "    import numpy\n"
        "assert gc.isenabled()\n"
        "assert gc.get_freeze_count() > before\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_garbage_collector_is_on_after_a_failed_import() -> None:
    with pytest.raises(ImportError), heavy_imports():
        import no_such_module  # noqa: F401
    assert gc.isenabled()
    gc.unfreeze()
