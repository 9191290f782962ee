"""Options and arguments that all commands share."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from galampi import cli
from galampi.cli import run, train
from galampi.errors import UserError
from galampi.job import changed_settings, load_job
from galampi.launch.local_sweep import lay_out_or_compare
from galampi.results.job_file import JobFile


@pytest.fixture
def ran(monkeypatch):
    """Record the arguments of a command instead of running it."""
    calls = []

    def add(add_arguments):
        def adding(parser):
            add_arguments(parser)
            parser.set_defaults(run=lambda arguments: calls.append(arguments) or 0)

        return adding

    commands = {name: add(add_arguments) for name, add_arguments in cli._COMMANDS.items()}
    monkeypatch.setattr(cli, "_COMMANDS", commands)
    return calls


def test_options_accept_dashes_for_underscores(ran) -> None:
    run(["train", "my-job_1.toml", "--total-env-steps", "7", "--gossip.weight-floor=0.25", "--resume=auto"])
    run(["--environment.num-envs", "3", "--name=a-b_c"])
    run(["evaluate", "my_run-2", "--stuck_after", "5"])
    trained, bare, evaluated = map(vars, ran)
    assert (trained["total_env_steps"], trained["gossip.weight_floor"], trained["resume"]) == ("7", "0.25", "auto")
    assert trained["job"].name == "my-job_1.toml"
    assert (bare["environment.num_envs"], bare["name"]) == ("3", "a-b_c")
    assert (evaluated["run_path"].name, evaluated["stuck_after"]) == ("my_run-2", 5)


@pytest.mark.parametrize(
    ("words", "suggestion"),
    [
        ("--seeed 3", "--seed"),
        ("--n_envs 4", "--environment.num_envs"),
        ("--learning-rate 1", "--learner.learning_rate"),
        ("--num-envs=4", "--environment.num_envs"),
    ],
)
def test_unknown_option_is_refused_with_a_suggestion(words, suggestion) -> None:
    with pytest.raises(UserError, match=rf" is not an option of train; did you mean {suggestion}\?$"):
        run(["train", *words.split()])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            "train CartPole-v1",
            "CartPole-v1: no such file, and not the name of a job that `galampi jobs` lists; an environment is given "
            "by --environment.id",
        ),
        ("evaluat runs/a", "evaluat is not a command; did you mean 'evaluate'?"),
        ("train --ranks 4", "--ranks needs --dry-run; mpirun -n 4 starts that many ranks"),
        ("evaluate a --episode 5", "--episode is not an option of evaluate; did you mean --episodes?"),
        ("train pong \u2013seed 3", "\u2013seed is not an option of train; did you mean --seed?"),
        (
            "train --gossip.wait-floor 0.25",
            "command line: gossip.wait_floor is not a key of a job; did you mean 'gossip.weight_floor'?",
        ),
        ("train --learner.gama 1", "command line: learner.gama is not a key of a job; did you mean 'learner.gamma'?"),
        ("train --hopeless", "--hopeless is not an option of train"),
        ("export a", "export needs one of --tensorboard, --rliable, --policy, --onnx, --onnx-raw"),
        ("export a b --policy p", "--policy and --onnx take one RUN, not 2"),
        ("export /none --rliable s.json", "/none: no run here; neither job.h5 nor rank-0000.h5"),
        ("watch /none", "/none: no run here; neither job.h5 nor rank-0000.h5"),
        ("--resume", "--resume needs --out, the folder of the run to continue"),
        ("train none.toml", f"{Path.cwd()}/none.toml: cannot be read: No such file or directory"),
        (
            "train --device gpu",
            "command line: device is 'gpu'; must be one of 'auto', 'cpu', 'cuda', 'cuda-mps'",
        ),
    ],
)
def test_invalid_command_is_refused(words, message) -> None:
    with pytest.raises(UserError) as error:
        run(words.split())
    assert str(error.value) == message


@pytest.mark.parametrize("words", ["--seed 2", "--array-seeds 3", "--rehearse"])
def test_submit_refuses_a_job_file_without_an_environment(tmp_path, monkeypatch, words) -> None:
    monkeypatch.chdir(tmp_path)
    Path("j.toml").write_text("learner.gamma = 0.9")
    with pytest.raises(UserError, match=r"j\.toml: environment\.id is not set"):
        run(["submit", "j.toml", "--dry-run", *words.split()])


@pytest.mark.parametrize("words", ["--environment.id CartPole-v1", "--sweep environment.id=CartPole-v1,Acrobot-v1"])
def test_command_line_may_name_the_environment_of_a_job_file(tmp_path, monkeypatch, words) -> None:
    monkeypatch.chdir(tmp_path)
    Path("j.toml").write_text("learner.gamma = 0.9")
    assert run(["submit", "j.toml", "--dry-run", *words.split()]) == 0


@pytest.mark.parametrize(
    ("words", "is_refused"), [("j.toml --quiet", True), ("", False), ("s/jobs/0-a.toml --out s/a", False)]
)
def test_train_refuses_a_job_file_without_an_environment(tmp_path, monkeypatch, words, is_refused) -> None:
    monkeypatch.chdir(tmp_path)
    Path("s/jobs").mkdir(parents=True)
    Path("s/logs").mkdir()
    for name in ("j.toml", "s/jobs/0-a.toml"):
        Path(name).write_text("seed = 2")
    # Without an MPI library the command ends before it imports torch.
    done = galampi("train", *words.split(), env={"MPI4PY_LIBMPI": str(tmp_path / "missing.so")})
    assert (b"j.toml: environment.id is not set" if is_refused else b"no MPI library can be loaded") in done.stderr


@pytest.mark.parametrize(("key", "value"), [("seed", 2), ("environment.id", "Acrobot-v1"), ("gossip.method", "gala")])
def test_option_without_a_job_changes_only_its_own_setting(ran, tmp_path, monkeypatch, key, value) -> None:
    monkeypatch.setattr(cli, "StopSignals", lambda: None)
    run([])
    run([f"--{key}", str(value)])
    bare, changed = map(train._job, ran)
    assert bare == load_job("cartpole-a2c") and [*changed_settings(bare, changed)] == [key]
    lay_out_or_compare(tmp_path, None, {key: str(value)}, [], 1)
    assert load_job(next(tmp_path.glob("jobs/*"))) == changed


@pytest.mark.parametrize("number", ["1000", "1e3", "1_000.0"])
def test_integer_options_accept_whole_floats(ran, number) -> None:
    run(["evaluate", "run", "--episodes", number, "--seed", number])
    run(["submit", "pong", "--nodes", number])
    assert (ran[0].episodes, ran[0].seed, ran[1].nodes) == (1000, 1000, 1000)


@pytest.mark.parametrize("number", ["0", "1.5", "inf", "nan", "-1", "many", "9" * 5000])
def test_integer_options_refuse_other_values(number) -> None:
    with pytest.raises(UserError, match=r"--episodes: is '.{1,100}'; must be a whole number of at least 1$"):
        run(["evaluate", "run", f"--episodes={number}"])


@pytest.mark.parametrize(
    ("words", "paths"),
    [
        (["train", "job.toml", "--out", "runs/a"], {"job": "job.toml", "out": "runs/a"}),
        (["evaluate", "a", "--video", "a.mp4", "--out", "a.h5"], {"run_path": "a", "video": "a.mp4", "out": "a.h5"}),
        (["export", "a", "b", "--onnx", "a.onnx"], {"folders": ["a", "b"], "onnx": "a.onnx"}),
        (["report", "a", "b", "--out", "."], {"folders": ["a", "b"], "out": "."}),
        (["submit", "job.toml", "--script", "s"], {"job": "job.toml", "script": "s"}),
        (["watch", "../a", "b"], {"folders": ["../a", "b"]}),
        (["status", "a", "b"], {"folder": ["a", "b"]}),
        (["doctor"], {"out": "runs"}),
    ],
)
def test_command_paths_are_made_absolute(ran, words, paths) -> None:
    """User code may change the working directory, for example an environment that calls os.chdir."""
    run(words)
    here = Path.cwd()
    for name, given in paths.items():
        expected = [here / each for each in given] if isinstance(given, list) else here / given
        assert getattr(ran[0], name) == expected


@pytest.mark.parametrize("variable", ["PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS"])
@pytest.mark.parametrize(
    "words", [["evaluate", "a"], ["report", "a"], ["export", "a"], ["submit", "a.toml"], ["sweep", "a"]]
)
def test_single_process_commands_refuse_mpirun(ran, monkeypatch, words, variable) -> None:
    monkeypatch.setenv(variable, "2")
    with pytest.raises(
        UserError, match=rf"^{words[0]} takes one process, and {variable} is 2: start it without mpirun"
    ):
        run(words)
    monkeypatch.setenv(variable, "1")
    assert run(words) == 0
    # SLURM_NTASKS is the size of the allocation, not the number of launched processes.
    monkeypatch.setenv("SLURM_NTASKS", "4")
    assert run(words) == 0


@pytest.mark.parametrize(
    "words", [["train", "--out", ""], ["status", ""], ["evaluate", "run", "--out="], ["report", ""]]
)
def test_empty_path_is_refused(words) -> None:
    with pytest.raises(UserError, match="is empty; must be a path"):
        run(words)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["export", "x", "--rliable", "s.json", "--rank", "1"], "--rank needs --policy or --onnx"),
        (["export", "x", "--tensorboard", "tb", "--checkpoint", "5"], "--checkpoint needs --policy or --onnx"),
        (["export", "x", "--tensorboard", "tb", "--modules-folder", "."], "--modules-folder needs --policy or --onnx"),
        (["export", "x", "--policy", "p.safetensors", "--score", "training"], "--score needs --rliable"),
        (["simulate", "--like", "x", "--out", "f.json"], "--out has no effect with --like"),
        (["simulate", "--like", "x", "--weight-floor", "0.2"], "--weight-floor has no effect with --like"),
    ],
)
def test_option_without_effect_is_refused(words, message) -> None:
    with pytest.raises(UserError, match=f"^{message}"):
        run(words)


def test_unprintable_characters_are_escaped(tmp_path) -> None:
    run_path = tmp_path / "\u03c0"
    done = galampi("status", str(run_path), env={"PYTHONIOENCODING": "ascii"})
    assert done.stdout.decode() == f"{tmp_path}/\\u03c0: missing: no job.h5 there\n"
    assert (done.returncode, done.stderr) == (2, b"")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_full_disk_on_stdout_is_reported_in_one_line() -> None:
    with Path("/dev/full").open("w") as full:
        done = galampi("jobs", stdout=full)
    assert (done.returncode, done.stderr) == (
        1,
        b"galampi: standard output cannot be written: No space left on device\n",
    )


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_status_keeps_its_exit_code_if_printing_fails(tmp_path) -> None:
    JobFile.create(tmp_path, {}, 1)
    JobFile.set_status(tmp_path, "finished")
    with Path("/dev/full").open("w") as full:
        done = galampi("status", str(tmp_path), stdout=full)
    assert (done.returncode, done.stderr) == (
        0,
        b"galampi: standard output cannot be written: No space left on device\n",
    )
    reader, writer = os.pipe()
    os.close(reader)
    done = galampi("status", str(tmp_path), stdout=writer)
    os.close(writer)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.more
@pytest.mark.parametrize("closed", [">&-", "2>&-", ">&- 2>&-", "<&- >&- 2>&-"])
def test_commands_work_with_closed_streams(tmp_path, closed) -> None:
    JobFile.create(tmp_path, {}, 1)
    JobFile.set_status(tmp_path, "stopped")
    command = f"'{sys.executable}' -m galampi status '{tmp_path}' {closed}"
    done = subprocess.run(["sh", "-c", command], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (3, b"")


def galampi(*words, env=None, stdout=subprocess.PIPE) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "galampi", *words]
    return subprocess.run(
        command, env={**os.environ, **(env or {})}, stdout=stdout, stderr=subprocess.PIPE, check=False
    )
