"""Compares the distances between ranks that sketches give with the exact ones, at the kept checkpoints of runs.

    python benchmarks/sketch_errors.py RUN ...

The runs need `checkpoint.keep_every_updates`. The sketches have the size of their `record.sketch_size`.
"""

import sys
from pathlib import Path

import numpy as np
from programs import errors_in_one_line

from galampi.analysis.steps_and_times import Floats
from galampi.errors import UserError
from galampi.job import parse_job
from galampi.policies.stored_policy import checkpoint_path, kept_updates
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.parameter_sketch import Sketch, relative_error


def sketch_errors(out: Path, sketch_size: int) -> Floats:
    """Return the relative error of each rank's distance to the mean of all ranks, at each complete checkpoint."""
    run, errors = open_run(out), []
    for update in kept_updates(out):
        paths = [checkpoint_path(out, rank, update) for rank in range(run.num_ranks)]
        if all(path.exists() for path in paths):
            z = np.stack([load_checkpoint(path)["learner"]["z"].astype(np.float64) for path in paths])
            # As in training, distances leave out the statistics of the normalisation.
            z = z[:, : run.attributes["num_parameters"]]
            sketches = np.stack(list(map(Sketch(sketch_size, z.shape[1]), z)))
            exact, sketched = (np.linalg.norm(each - each.mean(axis=0), axis=1) for each in (z, sketches))
            errors.append(sketched / exact - 1)
    if not errors:
        raise UserError(f"{out}: has no kept checkpoints; train it with checkpoint.keep_every_updates")
    return np.concatenate(errors)


if __name__ == "__main__":
    with errors_in_one_line():
        for folder in map(Path, sys.argv[1:]):
            size = int(parse_job(open_run(folder).job_toml, str(folder)).record.sketch_size)
            found = sketch_errors(folder, size)
            sizes = f"root mean square {np.sqrt(np.mean(found**2)):.2%}, max {np.abs(found).max():.2%}"
            print(f"{folder}: errors of {len(found)} distances: {sizes}; stated {relative_error(size):.2%}")
