"""State of one rank while it trains: its parts and counters, and when it stops."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from mpi4py import MPI

from galampi.errors import UserError, explain_os_errors
from galampi.gossip.exchange import Exchange
from galampi.gossip.waiting import NUM_TIMED_UPDATES, silent_after_s
from galampi.results import RankFile
from galampi.results.energy import EnergyMeter
from galampi.results.job_file import Attribute
from galampi.results.parameter_sketch import Sketch
from galampi.results.run_folder import has_updates
from galampi.results.schema import TASK_NAMES, rank_file_name
from galampi.results.writer import RankWriter
from galampi.runtime.cores_and_threads import Placement
from galampi.runtime.errors_of_ranks import raise_on_all_ranks
from galampi.runtime.paths import exists
from galampi.runtime.stop_signals import StopSignals
from galampi.training.checkpoints.start import Start
from galampi.training.counters import Counters
from galampi.training.learning_setup import Learning
from galampi.training.monitor.best_by_training import TrainingScoring
from galampi.training.monitor.callback import Callback
from galampi.training.monitor.evaluations import Evaluations
from galampi.training.monitor.scoring import Scoring
from galampi.training.task_balance import Pace
from galampi.training.transition_store import TransitionStore


@dataclass(kw_only=True)
class Rank(Learning):
    """Everything that one rank holds during training: learner, exchange, results file and counters."""

    out: Path
    comm: MPI.Intracomm
    signals: StopSignals
    placement: Placement
    start: Start
    hostnames: Sequence[str]  # Node of every rank.
    data_files: Sequence[str]  # Files that the simulators of all ranks read; complete on rank 0.
    exchange: Exchange
    transitions: TransitionStore | None  # None unless the learner is off-policy.
    pace: Pace | None  # None unless a faster rank would favour its tasks or its numbered simulators.
    energy: EnergyMeter | None  # None unless this is the first rank of its node.
    callback: Callback
    error: Exception | None = None  # Error of a simulator that no restart cures; it is raised once all have saved.
    hung_call: str = ""
    has_hung: bool = False  # Whether one call of a simulator has taken most of `max_time_s`.
    has_lost_rank: bool = False  # Whether this rank has given up waiting for another rank in an optimizer step.

    def __post_init__(self) -> None:
        """Start the scoring and open the results file. Collective over comm; raises UserError on all ranks."""
        self.counters = Counters(self.job, self.start, self.exchange, self.comm.rank)
        self.update_durations_s: deque[float] = deque(maxlen=NUM_TIMED_UPDATES)
        self.sketch = Sketch(self.job.record.sketch_size, len(self.learner.parameters))
        of_rank_0 = Evaluations if self.job.evaluation.every_env_steps else TrainingScoring
        # The scoring comes first, so that a bad evaluation setting is refused before any file changes.
        with raise_on_all_ranks(self.comm):
            self.scoring = (Scoring if self.comm.rank else of_rank_0)(self, self.out, self.counters, self.start)
        with raise_on_all_ranks(self.comm):
            self.writer = self._open_results()

    def _open_results(self) -> RankWriter:
        """Create or resume the results file of this rank, and read the last returns in it."""
        start, placement, energy, number = self.start, self.placement, self.energy, self.comm.rank
        path = self.out / rank_file_name(number)
        attributes: dict[str, Attribute] = {
            "hostname": placement.hostname,
            "num_threads": placement.num_threads,
            "cpus": sorted(placement.cpus),
            "out_peers": self.exchange.mailboxes.topology.out_peers(number),
            "rank_on_node": placement.rank_on_node,
            "energy_unread": "\n".join(energy.unread) if energy is not None else "",
        }
        if names := self.job.environment.task_names:
            attributes |= {TASK_NAMES: names, "tasks": self.simulators.tasks}
        if start.position is not None:
            self.counters.episodes.read(RankFile(path, number).episodes, stop=start.position.num_episodes)
        else:
            attributes["joined_after_update"] = start.counters["update"]
        with explain_os_errors(self.out):
            if start.num_restarts and start.position is None and exists(path):
                # An earlier resume on more ranks ended before this rank had a checkpoint.
                if has_updates(path):
                    raise UserError(f"{path}: holds updates without a checkpoint; move the file away to resume")
                path.unlink()
            writer = RankWriter(
                path,
                rank=number,
                thinning=self.job.record.every_updates,
                sketch=self.sketch,
                attributes=attributes,
                resume_at=start.position,
                # Methods that wait may have moved this rank to the update of the others.
                restart=start.restart and replace(start.restart, update=start.counters["update"]),
            )
        if energy is not None:
            # A row of zeros marks where the energy counters restart.
            writer.write_energy(start.time_s, placement.hostname, dict.fromkeys(energy.sources, 0.0))
        return writer

    @property
    def failure(self) -> str:
        """Reason why the simulators of this rank make the run fail; empty without one."""
        if self.collector.limit.exceeded:
            return f"simulators of rank {self.comm.rank} {self.collector.limit.exceeded}"
        return str(self.error or "") or (self.hung_call if self.has_hung else "")

    @property
    def silent_after_s(self) -> float:
        """Time without progress after which another rank counts as silent."""
        durations_s = [each * self.exchange.control.num_updates_to_stop for each in self.update_durations_s]
        return silent_after_s(self.job.gossip.silent_after_s, durations_s)

    @property
    def is_finished(self) -> bool:
        """Whether the job has reached its env steps, time or goal, as far as this rank knows."""
        return self.counters.fraction_done >= 1 or self.counters.is_out_of_time or self.scoring.has_reached_goal

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal has come, simulators fail too often, or the callback has stopped the run."""
        return self.signals.caught is not None or bool(self.error or self.failure) or self.callback.wants_stop

    def wants_stop(self) -> bool:
        """Return whether this rank has a reason to stop."""
        return self.is_interrupted or self.is_finished

    def must_stop(self) -> bool:
        """Return whether to leave the training loop, because this rank or another rank wants to stop."""
        return self.exchange.control.must_stop(
            is_interrupted=self.is_interrupted, is_finished=self.is_finished, fraction_done=self.counters.fraction_done
        )
