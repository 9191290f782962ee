"""`train` on real ranks: its optimisations and its communicator."""

from unittest import mock

import pytest

pytestmark = pytest.mark.more


@pytest.mark.one_mpi
@pytest.mark.mpi(ranks=1)
def test_training_keeps_freed_memory_and_uses_torch_lerp(comm, tmp_path) -> None:
    """Only optimisations with a measured gain are on, so a network without convolutions stays in float32."""
    from galampi import training
    from galampi.algorithms.on_policy.learner import OnPolicyLearner
    from galampi.gossip import PushSum
    from galampi.job import load_job
    from galampi.learning.vectors import lerp
    from galampi.results import open_run
    from galampi.training import learning_setup

    job = load_job(
        None, {"environment.id": "CartPole-v1", "learner.preset": "a2c", "total_env_steps": "500", "device": "cpu"}
    )
    init = PushSum.__init__
    compute, progress = OnPolicyLearner.compute_gradient, []

    def computing(learner, rollout, done):
        progress.append(done)
        return compute(learner, rollout, done)

    with (
        mock.patch.object(OnPolicyLearner, "compute_gradient", computing),
        mock.patch.object(learning_setup, "keep_freed_memory") as keep,
        mock.patch.object(PushSum, "__init__", autospec=True, side_effect=init) as push_sum_init,
        mock.patch("galampi.learning.networks.choose_device.has_fast_bfloat16", return_value=True),
    ):
        training.train(job, tmp_path / "run", resume="no", argv=[], comm=comm, quiet=True)
    keep.assert_called_once_with()
    push_sum_init.assert_called_once_with(mock.ANY, job.gossip.weight_floor, lerp)
    assert open_run(tmp_path / "run").attributes["precision"] == "float32"
    # The learner receives the training progress, which decays the entropy bonus.
    assert progress == sorted(progress) and progress[0] == 80 / 500 and progress[-1] == 1


@pytest.mark.slow
@pytest.mark.mpi(ranks=2)
def test_each_rank_trains_a_run_of_its_own_on_comm_self(comm, tmp_path) -> None:
    from mpi4py import MPI

    from galampi import load_job, open_run, train

    job = load_job(None, {"environment.id": "CartPole-v1", "total_env_steps": 500, "seed": comm.rank})
    out, outcome = train(job, tmp_path / f"run-{comm.rank}", comm=MPI.COMM_SELF, quiet=True)
    assert (outcome.status, open_run(out).num_ranks) == ("finished", 1)
