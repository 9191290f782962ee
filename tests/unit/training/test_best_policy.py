"""The best policy so far."""

from collections import deque
from types import SimpleNamespace

import numpy as np

from galampi.policies.stored_policy import BEST, checkpoint_path
from galampi.results import load_checkpoint
from galampi.training.best_policy import BestPolicy


def compare(best, mean_return, num_episodes=100):
    learner = SimpleNamespace(z=np.full(3, mean_return, np.float32), constants=np.zeros(0, np.uint8))
    returns = deque([(0.0, mean_return)] * num_episodes, maxlen=100)
    best.compare(returns, learner, {"update": 1, "env_steps": 2})
    best.save()


def test_policy_with_the_best_mean_return_is_kept(tmp_path) -> None:
    best = BestPolicy(tmp_path)
    for mean_return in (1.0, 5.0, 3.0):
        compare(best, mean_return)
    assert load_checkpoint(checkpoint_path(tmp_path, 0, BEST))["learner"]["z"].tolist() == [5, 5, 5]
    # A resumed run compares with the stored best policy.
    resumed = BestPolicy(tmp_path)
    compare(resumed, 4.0)
    assert resumed.mean_return == 5
    compare(resumed, 6.0)
    assert load_checkpoint(checkpoint_path(tmp_path, 0, BEST))["mean_return"] == 6


def test_few_episodes_and_damaged_files_do_not_count(tmp_path) -> None:
    path = checkpoint_path(tmp_path, 0, BEST)
    path.parent.mkdir(parents=True)
    path.write_bytes(b"damaged")
    best = BestPolicy(tmp_path)
    compare(best, 1.0, num_episodes=9)
    assert path.read_bytes() == b"damaged"
    compare(best, 1.0, num_episodes=10)
    assert load_checkpoint(path)["mean_return"] == 1
