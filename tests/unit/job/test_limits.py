"""Job files and overrides beyond a limit are refused quickly and in one short line."""

import os
import resource
import subprocess
import sys
import threading

import pytest

CAP_BYTES = 2 << 30
CAP_S = 20  # Processor time, most of it for imports.

MIB = 1 << 20
FILES = {
    "900 brackets": f"a = {'[' * 900}{']' * 900}",
    "900 tables": f"a = {'{a = ' * 900}1{'}' * 900}",
    "a million open brackets": "a = " + "[" * 1_000_000,
    "31 tables of 31 levels": f"a = {('{' + '.'.join('a' * 31) + ' = ') * 31}1{'}' * 31}",
    "key of 40,000 parts": f"{'a.' * 40_000}a = 1",
    "header of 40,000 quoted parts": "[" + "',' . " * 40_000 + "a]\nb.c = 1",
    "inline key of 200,000 parts": f"a = ['''\"''', {{ {'a.' * 200_000}a = 1 }}]",
    "long name": f"{'x' * 1_000_000} = 1",
    "long value": f"[gossip]\nmethod = '{'x' * 1_000_000}'",
    "escaped quotes": 'a = "' + '\\"' * 500_000,
    "larger than 1 MiB": "#" * (MIB + 1),
    "5,000 digits": f"seed = {'9' * 5000}",
}
VALUES = {
    "key of 50,000 parts": "{'environment.kwargs.' + '.'.join('a' * 50_000): 1}",
    "text with a key of 60,000 parts": "{'environment.kwargs': '{' + 'a.' * 60_000 + 'a = 1}'}",
    "list that holds itself": "(a := []).append(a) or {'environment.kwargs.a': a}",
    "long name": "{'x' * 5_000_000: 1}",
    "long value": "{'name': 'x' * 5_000_000}",
    "unknown object under a long key": "{'environment.kwargs': {'x' * 5_000_000: object()}}",
}
LOAD_JOBS = """
import sys
from galampi import load_job
from galampi.errors import JobError
for path, overrides in zip(sys.argv[1::2], sys.argv[2::2]):
    try:
        load_job(path or None, eval(overrides))
    except JobError as error:
        print(error)
    else:
        print("accepted")
"""


def run_capped(*command: object) -> subprocess.CompletedProcess[str]:
    """Run Python with limited memory and processor time."""

    def cap() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (CAP_BYTES, CAP_BYTES))
        resource.setrlimit(resource.RLIMIT_CPU, (CAP_S, CAP_S))

    command = [sys.executable, *map(str, command)]
    return subprocess.run(command, preexec_fn=cap, capture_output=True, text=True, check=False)


def test_job_files_beyond_a_limit_are_refused_quickly(tmp_path) -> None:
    arguments = []
    for number, text in enumerate(FILES.values()):
        path = tmp_path / f"{number}.toml"
        path.write_text(text)
        arguments += [path, "{}"]
    done = run_capped("-c", LOAD_JOBS, *arguments)
    assert done.returncode == 0, done.stderr
    for number, (name, error) in enumerate(zip(FILES, done.stdout.splitlines(), strict=True)):
        assert error.startswith(f"{tmp_path}/{number}.toml: ") and len(error) < 700, name


def test_overrides_beyond_a_limit_are_refused_quickly() -> None:
    done = run_capped("-c", LOAD_JOBS, *(word for overrides in VALUES.values() for word in ("", overrides)))
    assert done.returncode == 0, done.stderr
    for name, error in zip(VALUES, done.stdout.splitlines(), strict=True):
        assert error.startswith("command line: ") and len(error) < 700, name


def test_endless_pipe_as_job_file_is_refused(tmp_path) -> None:
    os.mkfifo(pipe := tmp_path / "job.toml")

    def write() -> None:
        with pipe.open("wb", buffering=0) as file, pytest.raises(BrokenPipeError):
            while True:
                file.write(b"# and so on\n" * 100)

    writer = threading.Thread(target=write)
    writer.start()
    done = run_capped("-m", "galampi", "train", pipe)
    assert done.stderr.splitlines()[-1] == f"galampi: {pipe}: larger than 1 MiB, the limit for a job"
    writer.join()


def test_usual_job_is_within_the_limits(tmp_path) -> None:
    from galampi.job import load_job

    deep = "[environment.kwargs." + ".".join("a" * 20) + "]\nhost = '" + ".".join("1" * 40) + "'\n"
    deep += f'weights = {[0.5] * 10_000}\nnote = """a "\n{"." * 40}"""\n'
    (tmp_path / "job.toml").write_text("# ...................................... \n" + deep)
    assert load_job(tmp_path / "job.toml").environment.kwargs["a"]
