"""The shipped cavity, with Debian's OpenFOAM and its Open MPI."""

import signal
from contextlib import suppress

from support.commands import FOREVER, Command, run_here, wait_for

from galampi import open_run
from galampi.errors import ResultsError
from galampi.results.evaluation import load_evaluation

STORMY = """
from cavity import Cavity

class Stormy(Cavity):
    count = 0

    def step(self, action):
        self.count += 1
        return super().step([1e4] if self.count == 14 else action)
"""


def test_job_beats_a_lid_at_rest(tmp_path):
    code, _, errors = Command("train", "openfoam-cavity", "--gossip.repeatable", "true", "--out", tmp_path).finish()
    assert code == 0, errors
    run_here("evaluate", tmp_path, "--greedy")
    policy, zero = load_evaluation(tmp_path / "evaluation.h5").comparison
    assert zero.difference[2] < 0 and policy.mean("return") > zero.mean("return") / 2


def test_parallel_solver_diverges_and_the_job_is_stopped_resumed_and_evaluated(tmp_path):
    run_here("jobs", "--copy", tmp_path)
    (tmp_path / "jobs/stormy.py").write_text(STORMY)
    out, options = tmp_path / "run", ["--environment.kwargs", "{ launcher = 'mpirun.openmpi' }"]
    options += ["--environment.id", "stormy:Stormy", "--total_env_steps", FOREVER]
    command = Command("train", tmp_path / "jobs/openfoam-cavity.toml", *options, "--out", out)

    def have_diverged():
        with suppress(ResultsError):
            return command.process.poll() is not None or all(rank.failures.num_rows for rank in open_run(out).ranks)

    wait_for(have_diverged)
    for rank in command.ranks():
        rank.send_signal(signal.SIGUSR1)
    _, _, errors = command.finish()
    assert open_run(out).status == "stopped" and "which ends: " in errors, errors
    assert "nProcs : 2" in (out / "simulators/simulator-0000.log").read_text()
    kept = sum(rank.updates["env_steps"][-1] for rank in open_run(out).ranks)
    assert kept >= 26
    _, _, errors = Command("train", "--out", out, "--resume", "--total_env_steps", kept + 6).finish()
    assert open_run(out).status == "finished" and "; 0 env steps after the checkpoints were lost" in errors, errors
    assert "minus policy, greedy" in run_here("evaluate", out, "--greedy", "--episodes", 1)


def test_replay_learner_trains_through_a_kill_and_a_resume_on_fewer_ranks(tmp_path):
    options = "--learner.preset", "replay", "--learner.learning_starts", 16, "--total_env_steps", FOREVER
    command = Command("train", "openfoam-cavity", *options, "--out", tmp_path)

    def num_stored():
        with suppress(ResultsError):
            return len(open_run(tmp_path).transitions()["rank"])
        return 0

    wait_for(lambda: command.process.poll() is not None or num_stored() >= 30)
    command.kill()
    kept = num_stored()
    code, _, errors = Command("train", "--out", tmp_path, "--resume", "--total_env_steps", kept + 10, ranks=1).finish()
    assert code == 0 and f"] {kept} stored transitions are loaded" in errors, errors
    last = open_run(tmp_path).ranks[0].updates.read(start=-1)
    assert last["buffer_transitions"] == num_stored() == kept + 10 and last["replayed_minibatches"] > 10
