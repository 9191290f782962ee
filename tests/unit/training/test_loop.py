"""The training loop."""

import numpy as np

from galampi import open_run, train
from galampi.job import load_job
from galampi.training import loop


def test_norm_of_a_step_is_estimated_from_some_parameters(tmp_path, monkeypatch) -> None:
    # Adam moves all parameters. The first steps of RMSprop lie in the small value head, which a sample may miss.
    settings = {"learner.preset": "a2c", "learner.optimizer": "adam"}
    job = load_job(None, {"environment.id": "CartPole-v1", "total_env_steps": 2000, **settings})
    train(job, tmp_path / "all", quiet=True)
    monkeypatch.setattr(loop, "_MAX_SAMPLED", 2000)
    train(job, tmp_path / "some", quiet=True)
    exact, estimated = (open_run(tmp_path / name).ranks[0].updates["step_norm"] for name in ("all", "some"))
    assert len(exact) > 3
    assert (exact != estimated).all()
    np.testing.assert_allclose(estimated, exact, rtol=0.1)
