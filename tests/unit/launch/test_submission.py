import json
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from galampi.cli import run
from galampi.errors import UserError
from galampi.job import load_job, parse_job, resolve_presets
from galampi.launch import sweep_folder as sweep
from galampi.launch.slurm import (
    Submission,
    check_time_limit,
    describe_submission,
    log_pattern,
    sbatch,
    sbatch_arguments,
    slug,
)
from galampi.launch.submit import write_submitted_job
from galampi.results.checkpoint import save_checkpoint
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter

ROOT = Path(__file__).parents[3]
GOLDEN = ROOT / "tests" / "golden" / "launch"
JOB = "name = 'a'\nseed = 7\nenvironment.id = 'ALE/KungFuMaster-v5'"
HOSTILE = "$(touch owned); `touch owned` 'quoted' \"double\" --wrap=x,y"

SUBMISSIONS = {
    "plain": Submission(
        script=Path("slurm/requeue.sbatch"),
        name="pong",
        log="runs/pong-%j.log",
        arguments=["jobs/pong.toml", "runs/pong"],
    ),
    "everything": Submission(
        script=Path("slurm/sweep.sbatch"),
        name="pong",
        log="runs/sweep/logs/%A_%a.log",
        resources=dict(
            nodes=2,
            ntasks_per_node=4,
            cpus_per_task=8,
            time="04:00:00",
            partition="gpu",
            account="lab",
            gpus=1,
            launcher="mpirun",
            mpi="pmix_v4",
            save_signal="USR2",
            notice_s=300,
            max_restarts=5,
            nodelist="n[1-2]",
        ),
        arguments=["runs/sweep", "1001"],
        array="0-3,7%2",
    ),
    "chain": Submission(
        script=Path("slurm/requeue.sbatch"),
        name="pong",
        log="/runs/pong-%j.log",
        resources=dict(
            launcher="mpirun",
            chain=3,
            sbatch_options=("--qos=long", "--mem", "8G", "--exclusive", "-d", "afterok:9", "--export=NONE"),
        ),
        arguments=["/runs/pong/submitted.toml", "/runs/pong"],
        number_in_chain=2,
        after="12",
    ),
    "hostile": Submission(
        script=Path("slurm/requeue.sbatch"),
        name=HOSTILE,
        log=f"{log_pattern(Path('my runs/100%'))}/x-%j.log",
        arguments=["my jobs/a 'b'.toml", f"my runs/{HOSTILE}"],
    ),
}


@pytest.mark.parametrize("name", SUBMISSIONS)
def test_sbatch_arguments_match_the_golden_file(name) -> None:
    path = GOLDEN / f"{name}.txt"
    written = "\n".join(sbatch_arguments(SUBMISSIONS[name])) + "\n"
    assert written == path.read_text(), f"if this is meant: write it to {path}:\n{written}"


def test_printed_commands_can_be_pasted_into_a_shell() -> None:
    arguments = sbatch_arguments(SUBMISSIONS["hostile"])
    assert shlex.split(shlex.join(arguments)) == arguments
    assert f"--job-name={HOSTILE}" in arguments


@pytest.mark.parametrize(
    ("option", "value"),
    [
        *(("nodes", "0"), ("gpus", "-1"), ("max-restarts", "-1"), ("notice-s", "0"), ("chain", "0")),
        *(("mpi", "pmi2,LD_PRELOAD=x"), ("mpi", "a b")),
    ],
)
def test_submit_refuses_values_that_slurm_would_misread(option, value) -> None:
    with pytest.raises(UserError, match=f"--{option}: is .*; must be "):
        run(["submit", "cartpole", "--dry-run", f"--{option}={value}"])


def test_slugs_are_safe_file_names() -> None:
    assert slug(HOSTILE) == "touch-owned-touch-owned-quoted-double---wrap-x-y"
    assert slug("../..") == "job"
    assert "%" not in slug("100%j")


@pytest.mark.parametrize(
    ("asked", "exported"),
    [
        ([], "ALL,GALAMPI_MPI=pmi2"),
        (["--export=ALL,A=1"], "ALL,A=1,GALAMPI_MPI=pmi2"),
        (["--export", "A"], "A,GALAMPI_MPI=pmi2"),
        (["--export=NIL"], "GALAMPI_MPI=pmi2"),
    ],
)
def test_export_options_are_merged_into_one(asked, exported) -> None:
    resources = dict(mpi="pmi2", sbatch_options=asked)
    made = sbatch_arguments(Submission(script=Path("a"), name="a", log="a", resources=resources))
    assert [word for word in made if word.startswith("--export")] == [f"--export={exported}"]
    assert made[-1] == "a"


@pytest.mark.parametrize(
    ("given", "in_file", "refused"),
    [
        ({"time": "2"}, "--signal=B:USR1@120", True),
        ({"time": "00:01:30"}, "--signal=B:USR1@120", True),
        # The signal may come 60 s early.
        ({"time": "3"}, "--signal=B:USR1@120", True),
        ({"time": "4"}, "--signal=B:USR1@120", False),
        ({"time": "2"}, "--signal=USR1", True),
        ({"time": "60", "sbatch_options": ("--time-min=3",)}, "--signal=B:USR1@120", True),
        ({"time": "60", "sbatch_options": ("--time-min=4",)}, "--signal=B:USR1@120", False),
        ({"time": "0-0:2"}, "--signal=B:USR1@120", True),
        ({"time": "1-0"}, "--signal=B:USR1@120", False),
        ({"time": "UNLIMITED"}, "--signal=B:USR1@120", False),
        ({"time": "0"}, "--signal=B:USR1@120", False),
        ({"notice_s": 540}, "--time=10:00 # CHANGE", True),
        ({"notice_s": 539}, "--time=10:00 # CHANGE", False),
        ({"time": "2", "notice_s": 59}, "--signal=B:USR1@120", False),
        ({"sbatch_options": ("-t", "1")}, "--signal=USR1@60", True),
        ({"sbatch_options": ("--time=5", "--signal=B:USR1@300")}, "--time=04:00:00 --signal=B:USR1@120", True),
        ({}, "--time=04:00:00 --signal=B:USR1@120", False),
        ({"time": "1"}, "", False),
    ],
)
def test_time_limit_must_be_longer_than_its_notice(tmp_path, given, in_file, refused) -> None:
    script = tmp_path / "a.sbatch"
    script.write_text(f"#!/bin/bash\n#SBATCH {in_file}\n#SBATCH --requeue\ntrue\n")
    with pytest.raises(UserError, match="must be longer than the notice") if refused else nullcontext():
        check_time_limit(script, given)


@pytest.mark.parametrize(("variable", "value"), [("SBATCH_TIMELIMIT", "3"), ("SBATCH_SIGNAL", "B:USR1@3600")])
def test_variables_of_sbatch_override_the_batch_file_but_not_options(tmp_path, monkeypatch, variable, value) -> None:
    script = tmp_path / "a.sbatch"
    script.write_text("#!/bin/bash\n#SBATCH --time=60 --signal=B:USR1@120\n")
    monkeypatch.setenv(variable, value)
    with pytest.raises(UserError, match="must be longer than the notice"):
        check_time_limit(script, {})
    check_time_limit(script, {"time": "60", "notice_s": 120})


@pytest.mark.parametrize(
    ("own", "after", "dependency"),
    [
        ("afterok:1?afterok:2", None, "afterok:1?afterok:2"),
        ("afterok:1?afterok:2", "70", "afterany:70"),
        ("afterok:1,afterok:2", "70", "afterok:1,afterok:2,afterany:70"),
    ],
)
def test_dependencies_of_a_chain_have_one_kind_of_separator(own, after, dependency) -> None:
    resources = dict(chain=2, sbatch_options=("-d", own))
    made = sbatch_arguments(Submission(script=Path("a"), name="a", log="a", resources=resources, after=after))
    assert [word for word in made if word.startswith(("-d", "--dependency"))] == [f"--dependency={dependency}"]


def test_chain_excludes_max_restarts() -> None:
    with pytest.raises(UserError, match="--max-restarts: not allowed with argument --chain"):
        run(["submit", "cartpole", "--dry-run", "--chain", "2", "--max-restarts", "3"])


@pytest.fixture
def slurm(tmp_path, monkeypatch, program) -> Path:
    """A current folder, and an sbatch that numbers its jobs from 70 and records its arguments and environment."""
    record = tmp_path / "record.py"
    record.write_text(
        f"import json, os, sys\n"
        f"with open({str(tmp_path / 'calls')!r}, 'a+') as file:\n"
        "    print(json.dumps([sys.argv[1:], dict(os.environ)]), file=file)\n"
        "    file.seek(0)\n    print(69 + len(file.readlines()), end=os.environ.get('FAKE_CLUSTER', '') + '\\n')\n"
    )
    program("sbatch", f'exec {sys.executable} {record} "$@"')
    work = tmp_path / "100%j %u"
    work.mkdir()
    monkeypatch.chdir(work)
    (work / "a.toml").write_text(JOB)
    return work


def called(slurm: Path) -> list[tuple[list[str], dict[str, str]]]:
    """Return arguments and environment of each call of sbatch."""
    path = slurm.parent / "calls"
    return [tuple(json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []


def test_submit_writes_the_job_it_has_checked(slurm, capsys) -> None:
    """Neither an edit of the job file nor a second submission to the same folder changes a queued job."""
    submitted = ["submit", "a.toml", "--out", "run", "--learner.gamma", "0.5"]
    run(submitted)
    warning = f"{slurm}/run: an earlier job for this folder has not begun"
    assert warning not in capsys.readouterr().out
    Path("a.toml").write_text(JOB.replace("seed = 7", "seed = 8"))
    run(submitted)
    assert warning in capsys.readouterr().out
    Path("a.toml").write_text(JOB)
    run(submitted)
    files = [Path(arguments[-4]) for arguments, _ in called(slurm)]
    assert [str(path.relative_to(slurm)) for path in files] == [
        *("run/submitted.toml", "run/submitted-2.toml", "run/submitted.toml")
    ]
    assert [load_job(path).seed for path in files] == [7, 8, 7]
    assert load_job(files[0]).learner.gamma == 0.5
    assert {path.name for path in (slurm / "run").iterdir()} == {"submitted.toml", "submitted-2.toml"}


def test_job_files_leave_settings_to_the_preset_unless_given(slurm) -> None:
    """Training chooses `learner.preset` by the observations; a job file with every default would override it."""
    run(["submit", "a.toml", "--out", "run", "--learner.gamma", "0.5"])
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "1", "--learner.gamma", "0.5"])
    own = load_job("a.toml", {"learner.gamma": "0.5"})
    for path in (slurm / "run/submitted.toml", slurm / "sweep/jobs/0-seed-7.toml"):
        written = load_job(path)
        chosen, expected = (resolve_presets(job, has_large_images=False, num_simulators=16) for job in (written, own))
        assert chosen == expected
        assert written.learner.model_fields_set == {"gamma"}


def test_submitted_paths_are_absolute_and_escaped(slurm) -> None:
    """Slurm expands `%` in log paths, and the job may run in another folder."""
    Path("own.sbatch").touch()
    run(["submit", "a.toml", "--script", "own.sbatch", "--out", "my run", "--", "--chdir=/"])
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "2"])
    single, array = (arguments for arguments, _ in called(slurm))
    whole = str(slurm).replace("%", "%%")
    assert f"--output={whole}/my-run-%j.log" in single
    assert single[-4:] == ["--chdir=/", str(slurm / "own.sbatch"), f"{slurm}/my run/submitted.toml", f"{slurm}/my run"]
    assert f"--output={whole}/sweep/logs/%A_%a.log" in array
    assert array[-2:] == [str(slurm / "sweep"), "0"]


def test_submissions_of_the_same_second_get_different_folders(slurm, monkeypatch) -> None:
    monkeypatch.setattr(time, "strftime", lambda _: "20260101-120000")
    for more in ([], [], ["--array-seeds", "2"]):
        run(["submit", "a.toml", *more])
    first, second, array = (arguments for arguments, _ in called(slurm))
    assert [first[-1], second[-1], array[-2]] == [
        str(slurm / f"runs/a-20260101-120000{end}") for end in ("", "-2", "-3")
    ]


def test_backslash_in_the_folder_is_refused(slurm) -> None:
    for more in ([], ["--array-seeds", "2"]):
        with pytest.raises(UserError, match="backslash"):
            run(["submit", "a.toml", "--out", "back\\slash/run", *more])
    assert {path.name for path in slurm.iterdir()} == {"a.toml"}


@pytest.mark.parametrize(
    ("job_ids", "log", "line"),
    [
        (["7"], "/a b/50%%j-%j.log", "tail -f '/a b/50%j-7.log'"),
        (["7"], "/runs/%A_%a.log", "tail -f /runs/7_*.log"),
        (["7", "9"], "/a b/%j.log", "tail -f '/a b/'*.log"),
        (["7", "9"], "/a b/%j.log", "scancel 7 9"),
        (["7;big"], "/runs/%j.log", "squeue --clusters=big -j 7"),
    ],
)
def test_commands_after_a_submission_can_be_pasted(job_ids, log, line) -> None:
    submission = Submission(script=Path("a"), name="a", log=log)
    assert f"  {line}" in describe_submission(job_ids, Path("/a b"), submission)


def test_printed_log_follows_the_output_option_of_sbatch() -> None:
    resources = dict(sbatch_options=("--output=old.log", "-o", "new-%j.log"))
    submission = Submission(script=Path("a"), name="a", log="/runs/%j.log", resources=resources)
    assert "tail -f new-7.log\n" in describe_submission(["7"], Path("/a"), submission)


def test_submit_inside_a_job_passes_on_none_of_its_variables(slurm, monkeypatch) -> None:
    """sbatch would pass the outer job's Slurm and MPI variables on to the new job."""
    inherited = {
        **{"SLURM_JOB_ID": "5", "SLURM_ARRAY_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "7", "SLURM_RESTART_COUNT": "20"},
        **{"SLURM_EXPORT_ENV": "NONE", "PMI_RANK": "1", "PMIX_RANK": "1", "OMPI_COMM_WORLD_RANK": "1"},
    }
    kept = {"SLURM_CONF": "/etc/slurm.conf", "OMPI_MCA_osc": "rdma", "SBATCH_QOS": "long", "GALAMPI_LAUNCHER": "mpirun"}
    for name, value in {**inherited, **kept}.items():
        monkeypatch.setenv(name, value)
    run(["submit", "a.toml"])
    ((_, environment),) = called(slurm)
    assert not inherited.keys() & environment.keys()
    assert kept.items() <= environment.items()
    # Outside a job the variables are kept, because a login shell may set options for srun.
    monkeypatch.delenv("SLURM_JOB_ID")
    run(["submit", "a.toml", "--out", "other"])
    assert called(slurm)[-1][1]["SLURM_EXPORT_ENV"] == "NONE"


def test_each_job_of_a_chain_waits_for_the_one_before(slurm, capsys) -> None:
    run(["submit", "a.toml", "--out", "run", "--chain", "3", "--", "--mail-type=FAIL"])
    calls = [arguments for arguments, _ in called(slurm)]
    of_each = [[word for word in call if word.startswith(("--dep", "--export", "--no-re", "--mail"))] for call in calls]
    assert of_each == [
        ["--no-requeue", "--export=ALL,GALAMPI_CHAIN=1/3", "--mail-type=FAIL"],
        ["--no-requeue", "--export=ALL,GALAMPI_CHAIN=2/3", "--dependency=afterany:70", "--mail-type=FAIL"],
        ["--no-requeue", "--export=ALL,GALAMPI_CHAIN=3/3", "--dependency=afterany:71", "--mail-type=FAIL"],
    ]
    assert len({tuple(call[-2:]) for call in calls}) == 1
    assert "submitted jobs 70 71 72; its run will be" in capsys.readouterr().out


def test_run_of_a_chained_sweep_is_running_while_one_job_trains_it(slurm, program) -> None:
    """Each array of the chain waits for the previous array, so a run can be both running and pending."""
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "2", "--chain", "2", "--", "--qos=long"])
    assert [[word for word in call if word.startswith(("--dep", "--qos"))] for call, _ in called(slurm)] == [
        *(["--qos=long"], ["--dependency=afterany:70", "--qos=long"])
    ]
    options = sweep.last_options(slurm / "sweep")
    assert options.resources == dict(chain=2, sbatch_options=["--qos=long"])
    program("squeue", "printf '%s\\n' '70 0 RUNNING' '71 0 PENDING' '71 1 PENDING'")
    assert [swept.state for swept in sweep.read_sweep(slurm / "sweep")] == ["running", "queued"]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda out: out.write_text(""), "Not a directory"),
        (
            lambda out: ((out / "checkpoint").mkdir(parents=True), (out / "checkpoint/a.pt").touch()),
            r"holds checkpoint/a\.pt, where a run keeps its checkpoints, and no job\.h5",
        ),
        (lambda out: (out.mkdir(), (out / "job.h5").touch()), "job.h5: not an HDF5 file"),
    ],
)
def test_submit_refuses_unusable_run_folders(slurm, make, message) -> None:
    make(Path("run"))
    for more in ([], ["--dry-run"]):
        with pytest.raises(UserError, match=message) as caught:
            run(["submit", "a.toml", "--out", "run", *more])
        assert "\n" not in str(caught.value)
    with pytest.raises(UserError, match=r"a\.toml/run: cannot be written: "):
        run(["submit", "a.toml", "--out", "a.toml/run"])
    assert not called(slurm)


def test_submit_ignores_other_files_in_the_run_folder(slurm) -> None:
    Path("run").mkdir()
    for name in ("notes.txt", ".a.toml.swp", "galampi-12.log", "lock", "job.h5.part"):
        (Path("run") / name).touch()
    RankWriter(Path("run/rank-0000.h5"), rank=0).close()
    # Leftovers of a full disk, a kill after the first checkpoints, and a kill while an old run was moved aside.
    Path("run/rank-0001.h5").touch()
    save_checkpoint(Path("run/checkpoint/rank-0000.h5"), {"counters": {"update": 0}})
    Path("run/before-1").mkdir()
    assert run(["submit", "a.toml", "--out", "run"]) == 0


def test_submit_resumes_a_run_with_its_stored_job(slurm) -> None:
    JobFile.create(Path("run"), {"job_toml": "seed = 3\n"}, 1)
    Path("a.toml").write_text('name = "another"\n')
    assert run(["submit", "a.toml", "--out", "run", "--learner.gamma", "0.5"]) == 0
    job = load_job(slurm / "run/submitted.toml")
    assert (job.seed, job.learner.gamma) == (3, 0.5)
    JobFile.set_status(Path("run"), "finished")
    with pytest.raises(UserError, match="finished already; raise --total_env_steps"):
        run(["submit", "a.toml", "--out", "run"])
    assert run(["submit", "a.toml", "--out", "run", "--total_env_steps", "1000000"]) == 0


def test_edited_job_file_is_not_ignored_at_a_resume(slurm) -> None:
    JobFile.create(Path("run"), {"job_toml": "total_env_steps = 1000\n"}, 1)
    Path("b.toml").write_text("total_env_steps = 2000\n")
    with pytest.raises(UserError, match=r"b\.toml differs in total_env_steps; give these settings as options"):
        run(["submit", "b.toml", "--out", "run"])
    assert run(["submit", "b.toml", "--out", "run", "--total_env_steps", "2000"]) == 0


def test_refused_job_leaves_no_folder(slurm) -> None:
    Path("there").mkdir()
    (slurm.parent / "bin/sbatch").write_text("#!/bin/sh\necho 'no such partition' >&2\nexit 1\n")
    for words in ([], ["--out", "run"], ["--out", "there"]):
        with pytest.raises(UserError, match="no such partition"):
            run(["submit", "a.toml", *words])
    assert not Path("run").exists() and not list(Path("runs").iterdir()) and not list(Path("there").iterdir())
    # The job file of another queued job is kept.
    JobFile.create(Path("begun"), {"job_toml": JOB}, 1)
    write_submitted_job(parse_job(JOB, "a test"), Path("begun"), dry_run=False)
    with pytest.raises(UserError, match="no such partition"):
        run(["submit", "a.toml", "--out", "begun"])
    assert (Path("begun") / "submitted.toml").exists()


def test_sbatch_options_follow_a_double_dash(slurm) -> None:
    with pytest.raises(UserError, match=r"--qos is not an option of submit; options of sbatch follow a --"):
        run(["submit", "a.toml", "--qos", "long"])
    assert run(["submit", "a.toml", "--", "--qos", "long", "--reservation=x"]) == 0
    ((arguments, _),) = called(slurm)
    assert arguments[-6:-3] == ["--qos", "long", "--reservation=x"]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo 'sbatch: Job 5 to start at noon' >&2", "sbatch has submitted nothing: sbatch: Job 5 to start at noon"),
        ("printf 'error: no such\\npartition' >&2; exit 1", "sbatch refused: error: no such partition"),
        ("exit 7", "sbatch refused: it ended with exit code 7"),
    ],
)
def test_errors_of_sbatch_take_one_line(program, script, message) -> None:
    program("sbatch", script)
    with pytest.raises(UserError, match=f"^{message}$"):
        sbatch(["sbatch"])


def test_sbatch_is_missing(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UserError, match="sbatch is missing"):
        sbatch(["sbatch"])


def test_job_number_is_found_among_other_lines(program) -> None:
    program("sbatch", "printf 'welcome to the cluster\\n1234;alpha\\n'")
    assert sbatch(["sbatch"]) == "1234;alpha"


def test_jobs_of_another_cluster_are_looked_up_there(slurm, program, monkeypatch, capsys) -> None:
    monkeypatch.setenv("FAKE_CLUSTER", ";big")
    run(["submit", "a.toml", "--out", "run", "--chain", "2", "--", "--clusters=big"])
    assert "--dependency=afterany:70" in called(slurm)[1][0]
    printed = capsys.readouterr().out
    for line in ("submitted jobs 70 71;", "squeue --clusters=big -j 70,71\n", "scancel --clusters=big 70 71\n"):
        assert line in printed
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "2", "--", "--clusters=big"])
    answer = "printf '%s\\n' 'CLUSTER: big' '72 0 RUNNING' '72 1 PENDING'"
    program("squeue", f'case "$*" in *--clusters=big*) {answer} ;; *) exit 1 ;; esac')
    assert [swept.state for swept in sweep.read_sweep(slurm / "sweep")] == ["running", "queued"]
    (slurm / "sweep/logs/72_1.log").touch()
    assert sweep.read_sweep(slurm / "sweep")[1].log == slurm / "sweep/logs/72_1.log"


@pytest.mark.parametrize(
    ("config", "arrays"),
    [
        ("", ["0-4"]),
        ("MaxArraySize = 5", ["0-4"]),
        ("MaxArraySize = 4", ["0-3", "0"]),
        ("MaxArraySize = 1", ["0"] * 5),
        (
            "MaxArraySize = 1001\\nSchedulerParameters = bf_interval=1,max_array_tasks=2,bf_window=9",
            ["0-1", "0-1", "0"],
        ),
        ("MaxArraySize = 2\\nSchedulerParameters = MAX_ARRAY_TASKS=1000", ["0-1", "0-1", "0"]),
    ],
)
def test_job_arrays_stay_within_the_limits_of_the_cluster(slurm, program, config, arrays) -> None:
    program("scontrol", f"printf '{config}\\n'")
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "5"])
    calls = [arguments for arguments, _ in called(slurm)]
    assert [word.partition("=")[2] for call in calls for word in call if word.startswith("--array=")] == arrays
    starts = [int(call[-1]) for call in calls]
    assert starts == [sum(1 + int(array[-1]) for array in arrays[:i]) for i in range(len(arrays))]


@pytest.mark.parametrize(
    ("config", "limit"),
    [
        ("MaxArraySize = 0", "MaxArraySize"),
        ("MaxArraySize = 1001\\nSchedulerParameters = max_array_tasks=0", "max_array_tasks"),
    ],
)
def test_cluster_without_job_arrays_refuses_a_sweep(slurm, program, config, limit) -> None:
    program("scontrol", f"printf '{config}\\n'")
    with pytest.raises(
        UserError, match=rf"this cluster allows no job arrays \({limit} is 0\); submit one job for each"
    ):
        run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "2"])
    assert not Path("sweep").exists() and not called(slurm)


def test_job_file_stays_if_slurm_may_have_taken_the_job(slurm) -> None:
    message = "sbatch: error: Batch job submission failed: Socket timed out on send/recv operation"
    (slurm.parent / "bin/sbatch").write_text(f"#!/bin/sh\necho '{message}' >&2\nexit 1\n")
    with pytest.raises(UserError, match=r"^sbatch got no answer: .*; `squeue --me` shows whether the job was queued"):
        run(["submit", "a.toml", "--out", "run"])
    assert load_job(slurm / "run/submitted.toml").seed == 7


def test_submit_creates_the_log_folder_again(slurm, program) -> None:
    run(["submit", "a.toml", "--out", "sweep", "--array-seeds", "2"])
    (slurm / "sweep/logs").rmdir()
    program("squeue", "")
    run(["submit", "sweep"])
    assert (slurm / "sweep/logs").is_dir()
    assert len(called(slurm)) == 2


@pytest.mark.parametrize("number", ["0", "-3", "two"])
def test_at_once_must_be_positive(slurm, number) -> None:
    with pytest.raises(UserError, match=r"--at-once: is .*; must be a whole number of at least 1"):
        run(["submit", "a.toml", "--array-seeds", "2", "--at-once", number])
    assert not called(slurm)


def test_rehearse_without_slurm_takes_one_line(slurm, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(slurm))
    with pytest.raises(UserError, match="sbatch is missing"):
        run(["submit", "a.toml", "--rehearse", "--out", "rehearsal"])


@pytest.mark.parametrize(
    ("options", "expected", "warns"),
    [
        ([], "rollout length 45, minibatch size 90 on each rank", False),
        (["--nodes", "4", "--ntasks-per-node", "4"], "rollout length 16, minibatch size 32 on each rank", False),
        (["--nodes", "64", "--array-seeds", "2"], "rollout length 8, minibatch size 16 on each rank", True),
    ],
)
def test_dry_run_describes_the_updates(tmp_path, monkeypatch, capsys, options, expected, warns) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.toml").write_text('[environment]\nid = "Pendulum-v1"\n')
    assert run(["submit", "a.toml", "--dry-run", *options]) == 0
    printed = capsys.readouterr().err
    assert printed.count(expected) == 1
    assert ("too few for most problems" in printed) == warns


def test_batch_file_of_a_run_does_not_size_the_runs_of_a_sweep(slurm, capsys) -> None:
    """sbatch reads only sweep.sbatch, which asks for two ranks."""
    Path("own.sbatch").write_text("#SBATCH --nodes=8\n")
    words = ["submit", "a.toml", "--dry-run", "--array-seeds", "1", "--environment.num_envs", "3"]
    assert run([*words, "--script", "own.sbatch"]) == 0
    assert "simulators 6," in capsys.readouterr().err


def test_dry_run_writes_nothing(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.toml").write_text(f"name = {'a' + HOSTILE.replace(chr(34), '')!r}\nenvironment.id = 'ALE/Pong-v5'")
    assert run(["submit", "a.toml", "--dry-run", "--nodes", "2", "--seed", "7"]) == 0
    assert run(["submit", "a.toml", "--dry-run", "--sweep", "gossip.method=gala,none", "--array-seeds", "3"]) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["a.toml"]
    first, second = capsys.readouterr().out.splitlines()
    assert shlex.split(first)[-2:] == ["--seed", "7"]
    assert "--array=0-5" in shlex.split(second)


def documented_submissions(page: str) -> list[list[str]]:
    """Return the calls of `submit` in a page of the manual that name a job file."""
    lines = (ROOT / page).read_text().replace("\\\n", " ").splitlines()
    commands = [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("galampi submit")]
    return [words for words in commands if words[1].endswith(".toml")]


def test_documented_submissions_work(monkeypatch, capsys) -> None:
    monkeypatch.chdir(ROOT)
    commands = documented_submissions("docs/clusters.md")
    assert len(commands) == 4
    for command, job, *options in commands:
        assert run([command, job.replace("job.toml", "jobs/pendulum.toml"), "--dry-run", *options]) == 0
    assert "--array=0-19%10" in capsys.readouterr().out


def test_submit_uses_the_batch_files_of_galampi_slurm(slurm, monkeypatch) -> None:
    monkeypatch.setenv("GALAMPI_SLURM", "slurm")
    with pytest.raises(
        UserError, match=rf"^GALAMPI_SLURM is {slurm}/slurm; must be a folder of batch files, and holds no"
    ):
        run(["submit", "pong"])
    run(["jobs", "--copy", "."])
    run(["submit", "pong", "--out", "pong"])
    run(["submit", "pong", "--out", "sweep", "--array-seeds", "2"])
    (single, environment), (array, _) = called(slurm)
    assert single[-3:] == [f"{slurm}/{name}" for name in ("slurm/requeue.sbatch", "pong/submitted.toml", "pong")]
    assert f"{slurm}/slurm/sweep.sbatch" in array
    assert environment["GALAMPI_SLURM"] == f"{slurm}/slurm"
    assert load_job("pong/submitted.toml") == load_job(ROOT / "jobs/pong.toml")


def test_submit_refuses_an_invalid_job(tmp_path) -> None:
    job = tmp_path / "a.toml"
    job.write_text("[learner]\ngamma = 2.0\n")
    with pytest.raises(UserError, match=r"learner\.gamma is 2\.0"):
        run(["submit", str(job), "--dry-run"])


@pytest.mark.more
@pytest.mark.parametrize("name", ["submit", "status", "sweep", "jobs", "verify", "mirror", "report", "watch"])
def test_login_node_commands_import_neither_torch_nor_mpi(name) -> None:
    code = (
        "import sys; from galampi.cli import run\n"
        f"try: run([{name!r}, '--help'])\nexcept SystemExit: pass\n"
        "import galampi.launch.submit, galampi.launch.local_sweep\n"
        "assert not {'torch', 'mpi4py', 'gymnasium'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, stdout=subprocess.DEVNULL)


@pytest.mark.more
def test_batch_files_pass_shellcheck() -> None:
    if shutil.which("shellcheck") is None:
        pytest.skip("shellcheck is missing")
    files = sorted((ROOT / "slurm").glob("*.sbatch"))
    assert len(files) == 7
    subprocess.run(["shellcheck", *files], check=True)
