"""The callback of `train`: its argument, and how it stops a run."""

import pickle
from collections.abc import Callable
from dataclasses import dataclass, field

from mpi4py import MPI

from galampi.errors import BrokenRunError
from galampi.job import describe_error
from galampi.results.schema import EvaluationRow
from galampi.training.counters import Counters


@dataclass(frozen=True, kw_only=True)
class Progress:
    """State of one rank after an update, as the `callback` of `train` gets it.

    Attributes:
        rank: Number of the rank.
        update: Number of updates of this rank, counted across resumes.
        env_steps: Env steps of all ranks, as far as this rank knows.
        time_s: Training time of the run, counted across resumes.
        returns: Returns of the rank's last 100 episodes, oldest first.
        mean_return: Their mean, or with tasks the mean over the means of the rank's tasks; NaN before an episode ends.
        evaluation: Row of `/evaluations` that this update has added, or None. Only rank 0 has such rows.
        stop: Function that stops the run on all ranks. They save, and the status is `stopped`.
    """

    rank: int
    update: int
    env_steps: int
    time_s: float
    returns: tuple[float, ...]
    mean_return: float
    evaluation: EvaluationRow | None
    stop: Callable[[], None] = field(repr=False)


class Callback:
    """Calls the user's function, if there is one. The loop sees `wants_stop`, and tells the other ranks to stop.

    Attributes:
        wants_stop: Whether the function has called `stop`, or has raised an exception.
    """

    def __init__(self, function: Callable[[Progress], object] | None) -> None:
        self._function, self.wants_stop = function, False
        self._error: BaseException | None = None

    def __call__(self, counters: Counters, evaluation: EvaluationRow | None) -> None:
        """Call the function with the progress of a rank, unless it has stopped the run. Local."""
        if self._function is None or self.wants_stop:
            return
        progress = Progress(
            rank=counters.rank,
            update=counters.update,
            env_steps=counters.job_env_steps,
            time_s=counters.job_time_s,
            returns=counters.returns,
            mean_return=counters.mean_return,
            evaluation=evaluation,
            stop=lambda: setattr(self, "wants_stop", True),
        )
        try:
            self._function(progress)
        except BaseException as error:  # `train` raises it once all ranks have saved.
            self.wants_stop, self._error = True, error

    def raise_error(self, comm: MPI.Intracomm) -> None:
        """Raise any rank's exception on every rank, so that all ranks leave `train` alike. Collective over comm."""
        copy = None
        if self._error is not None:
            try:
                copy = pickle.loads(pickle.dumps(self._error))
            except Exception:
                copy = BrokenRunError(f"the callback of rank {comm.rank} has raised {describe_error(self._error)}")
        for error in (self._error, *comm.allgather(copy)):
            if error is not None:
                raise error
