"""The trial of users' modules before a sweep."""

import pytest

from galampi import load_job
from galampi.launch.try_algorithm import try_algorithms


@pytest.mark.more
def test_trial_keeps_the_network_defaults_of_a_learner(capsys):
    try_algorithms([load_job("cartpole-dqn")])
    assert "not tried" not in capsys.readouterr().err
