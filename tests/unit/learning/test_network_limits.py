"""Networks beyond the limit are refused before their memory is taken."""

import resource
import subprocess
import sys

import gymnasium as gym
import numpy as np
import pytest

from galampi.errors import UserError
from galampi.job import load_job
from galampi.learning.policy import make_network
from galampi.runtime.mpi_start import abort_job

VECTOR, IMAGE = gym.spaces.Box(-1, 1, (4,)), gym.spaces.Box(0, 255, (1, 4000, 4000), np.uint8)


@pytest.mark.parametrize(
    ("network", "space", "subject"),
    [
        ({"hidden_sizes": [16_000] * 3}, VECTOR, "network.hidden_sizes is"),
        ({"recurrent": "lstm", "recurrent_size": 60_000}, VECTOR, "network.recurrent_size is"),
        ({"kind": "mlp"}, IMAGE, "an observation has 16,000,000 values"),
        ({}, IMAGE, "images have the shape"),
        ({}, gym.spaces.Dict(camera=IMAGE, speed=VECTOR), "images have the shape"),
    ],
)
def test_huge_network_is_refused(network, space, subject):
    job = load_job(None, {"environment.id": "CartPole-v1", "network": network})
    with pytest.raises(UserError, match=f"{subject}.* weights; must be at most 250,000,000$"):
        make_network(job, space, gym.spaces.Discrete(2), 0)


@pytest.mark.slow
def test_job_beyond_a_cap_on_memory_ends_in_one_line(tmp_path):
    # Policy and value have 400 MB of weights each.
    words = "--environment.id CartPole-v1 --network.hidden_sizes [65536,1500] --learner.preset a2c"
    done = subprocess.run(
        [sys.executable, "-m", "galampi", "train", *words.split(), "--out", tmp_path / "run"],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (1 << 30, 1 << 30)),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2 and "Traceback" not in done.stderr, done.stderr
    assert "galampi: the job needs more memory than this process may take" in done.stderr


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("DefaultCPUAllocator: can't allocate memory")])
def test_refused_allocation_after_the_start_ends_in_one_line(error, capsys):
    abort_job(error)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("galampi: the job needs more memory")
