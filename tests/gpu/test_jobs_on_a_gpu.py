"""Whole jobs on a GPU against the same jobs on the processor."""

import json
import subprocess
import sys

import numpy as np
import pytest
import torch
from support.algorithms import ALL_OWN
from support.limits import DEADLOCK_S

from galampi import load_job, open_run, train
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")

IMAGES = {"environment.id": "support.image_envs:Corners"}
JOBS = {
    "a2c on images": IMAGES | {"learner.preset": "a2c"},
    "ppo on a dict, with a memory": IMAGES | {"environment.kwargs": {"in_dict": True}, "network.recurrent": "lstm"},
    "masks": {"environment.id": "Taxi-v4", "learner.preset": "ppo"},
    "soap": {"environment.id": "Pendulum-v1", "learner.preset": "ppo-soap"},
    "own algorithm": ALL_OWN | {"environment.id": "Pendulum-v1"},
    "own lstm": {"environment.id": "CartPole-v1", "network.kind": "support.algorithms:Flattening"},
}


@pytest.mark.parametrize("name", JOBS)
def test_job_trains_and_resumes_as_on_the_processor(tmp_path, name) -> None:
    common, found = {"environment.num_envs": 2, "learner.rollout_length": 8, "precision": "float32"}, []
    for device in ("cpu", "cuda"):
        for budget in (16, 48):
            job = load_job(None, JOBS[name] | common | {"device": device, "total_env_steps": budget})
            out, _ = train(job, tmp_path / device, resume="auto", quiet=True)
            found.append(find_policy(out).z[: open_run(out).attributes["num_parameters"]])
    assert open_run(out).attributes["device"] == "cuda:0"
    # As for the learner alone: rounding flips the signs of the first steps.
    assert np.linalg.norm(found[3] - found[1]) < 0.1 * np.linalg.norm(found[1] - found[0])
    assert len(evaluate(find_policy(out), out / "e.h5", num_episodes=1, max_episode_steps=3).returns("greedy")) == 1


def test_ranks_with_and_without_a_gpu_exchange_as_processors_do(tmp_path) -> None:
    is_emulated = not torch.cuda.CUDAGraph.__module__.startswith("torch")
    program = [sys.executable, "-m", "support.gpu_ranks", str(tmp_path), str(int(is_emulated))]
    subprocess.run(["mpirun", "-n", "3", *program], check=True, timeout=2 * DEADLOCK_S)
    errors = json.loads((tmp_path / "errors.json").read_text())
    assert len(errors) == 6 and max(errors.values()) < 0.02, errors
