"""Environment variables that galampi sets for its libraries."""

import os
import subprocess
import sys


def test_compiling_writes_nothing_to_a_terminal():
    # Open MPI gives each rank a terminal. numba creates such errors while it tries the versions of a function.
    program = "from galampi.runtime.launcher import prepare_libraries as p; p(); import numba; numba.TypingError('')"
    variables = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA")}
    reader, terminal = os.openpty()
    with open(reader, "rb", buffering=0) as written, open(terminal, "wb", buffering=0) as stdout:
        subprocess.run([sys.executable, "-c", program], stdout=stdout, env=variables, check=True)
        stdout.write(b"end")
        assert written.read(100) == b"end"
