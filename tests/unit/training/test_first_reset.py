"""A first reset that fails now and then is a failure like any other; one that always fails is refused."""

import pytest

import galampi
from galampi.errors import UserError

OWN, VECTOR = {"own_process": True}, {"id": "support.long_run_envs:Gusts"}
SEED = 8
"""With this seed, the first reset of simulator 0 fails."""


def train(out, how, min_wind, **environment):
    defaults = {"id": "support.long_run_envs:Gust", "num_envs": 3, "own_process": False, "vectorization": "auto"}
    environment = defaults | environment | {"kwargs": {"how": how, "min_wind": min_wind}}
    settings = {"environment": environment, "learner.preset": "a2c", "total_env_steps": 8, "seed": SEED}
    outcome = galampi.train(galampi.load_job(None, settings), out, quiet=True)[1]
    return galampi.open_run(out).ranks[0], outcome


@pytest.mark.more
@pytest.mark.parametrize(
    ("how", "environment"),
    [
        ("raise", {}),
        ("raise", {"num_envs": 1}),
        ("raise", {"num_envs": 64}),
        ("nan", {}),
        ("raise", VECTOR | {"num_envs": 1}),
        pytest.param("raise", OWN, marks=pytest.mark.more),
        pytest.param("crash", {"num_workers": 3}, marks=pytest.mark.more),
        pytest.param("raise", VECTOR | OWN, marks=pytest.mark.more),
    ],
)
def test_failed_first_reset_is_recorded_and_is_no_episode(tmp_path, how, environment):
    rank, outcome = train(tmp_path / "run", how, 0.3, **environment)
    assert outcome.status == "finished" and rank.failures["simulator_episode"].min() == 1
    assert rank.episodes["length"].sum() == rank.episodes.num_rows == outcome.env_steps
    assert rank.episodes["return"].max() <= -0.3


def test_reset_in_the_constructor_may_fail_too(tmp_path):
    assert train(tmp_path / "run", "constructor", 0.3, num_envs=16)[1].status == "finished"


@pytest.mark.parametrize("environment", [{}, VECTOR, pytest.param(OWN, marks=pytest.mark.more)])
def test_environment_that_never_starts_is_refused(tmp_path, environment):
    with pytest.raises(UserError, match="its reset raises RuntimeError: no initial state"):
        train(tmp_path / "run", "raise", 1.0, **environment)
    assert not (tmp_path / "run").exists()
