"""Distances from sketches, compared with exact ones."""

import numpy as np
from sketch_errors import sketch_errors
from support.runs import make_run

from galampi.policies.stored_policy import checkpoint_path
from galampi.results.checkpoint import save_checkpoint
from galampi.results.parameter_sketch import relative_error


def test_sketched_distances_are_compared_with_exact_ones(tmp_path) -> None:
    run, rng = make_run(tmp_path / "run", attributes={"num_parameters": 20_000}), np.random.default_rng(1)
    for update, rank in ((10, 0), (10, 1), (20, 0), (20, 1), (30, 0)):
        # The last value is a statistic of the normalisation, which distances leave out.
        state = {"learner": {"z": np.append(rng.normal(size=20_000), 1e4 * rank).astype(np.float32)}}
        save_checkpoint(checkpoint_path(run, rank, update), state)
    errors = sketch_errors(run, 64)
    assert len(errors) == 4
    assert 1e-3 < np.abs(errors).max() < 4 * relative_error(64)
