"""Reads the policy of a run from its checkpoints, in `OUT/checkpoint` and `OUT/kept`. Needs neither MPI nor torch."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Literal

import numpy as np

from galampi.errors import ResultsError
from galampi.job import EnvironmentSettings, Job, parse_job
from galampi.results import RankFile, Run, open_run
from galampi.results.best_policy_file import best_path
from galampi.results.checkpoint import load_checkpoint
from galampi.results.file_names import Entry
from galampi.results.run_folder import newest_checkpoint
from galampi.results.schema import RANK_FILE
from galampi.results.weighted_mean import WeightedMean
from galampi.runtime.paths import exists

log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class StoredPolicy:
    """Parameters of a policy."""

    job: Job  # The job that trained them.
    z: np.ndarray  # [P] float32.
    source: str  # Origin of the parameters: `mean`, `best` or `rank 3`.
    updates: tuple[int, ...]  # Number of updates of each rank that `z` comes from.
    env_steps: int  # Env steps of the whole job by then; they decide the level of a curriculum.
    modules: Sequence[str] = ()  # User modules of the job, with their paths and hashes when the run began.
    constants: np.ndarray | None = None  # Buffers of a user's network that are not parameters, [C] uint8.
    parts: str = ""  # Parts of observations and actions, for `match_parts`; '' if the run does not record them.
    is_masked: bool | None = None  # Whether training had action masks; None if the run does not record it.
    num_simulators: int = 0  # Simulators of all ranks of the run; 0 if unknown.
    is_controller: bool = False  # Whether it is the job's controller without a residual policy.
    of_tasks: Mapping[str, StoredPolicy] = field(default_factory=dict)  # Tasks that have a policy of their own.
    has_common_policy: bool = True  # False if ranks learnt their tasks alone; only `of_tasks` may then play.

    def for_task(self, name: str | None) -> StoredPolicy:
        """Return the policy that plays a task, or the common one for None; raise ResultsError if there is none."""
        names = self.played_environment.task_names
        if name is not None and name not in names:
            raise ResultsError(
                f"the task is {name!r}; " + (f"must be one of {list(names)}" if names else "the run has none")
            )
        if name not in self.of_tasks and not self.has_common_policy:
            raise ResultsError(
                f"the run's ranks never exchanged parameters, so it has a policy only for each of its tasks; "
                f"choose one of {list(names)} as the task"
            )
        if name is None and self.of_tasks:
            raise ResultsError(
                f"each task has parameters of its own (gossip.local); choose one of {list(names)} as the task"
            )
        own = self.of_tasks.get(name or "")
        return self if own is None else replace(own, job=self.job, parts=self.parts)

    def with_local(self, indices: np.ndarray, values: np.ndarray) -> StoredPolicy:
        """Return the policy with the local parameters [tasks, L] of each task at `indices`; others get their mean."""
        rows = np.tile(self.z, (1 + len(values), 1))
        rows[:, indices] = [values.mean(0), *values]
        names = self.job.environment.task_names if len(values) > 1 else ()
        of_tasks = {name: replace(self, z=z) for name, z in zip(names, rows[1:], strict=False)}
        return replace(self, z=rows[0], of_tasks=of_tasks)

    @property
    def played_environment(self) -> EnvironmentSettings:
        """The environment with the held-out tasks, if there is a policy for them."""
        return (self.job.with_held_out_tasks() if self.has_common_policy else self.job).environment

    @property
    def verdict_note(self) -> str:
        """Line for a user who has named no checkpoint; '' unless a verdict has chosen the policy."""
        note = f"the verdict chooses the best policy, {self.describe_age()}; the newest is --checkpoint newest"
        return note if self.source == BEST else ""

    def describe_age(self) -> str:
        """Return how long the policy has learnt."""
        if self.is_controller:
            return "which is your controller without a residual policy"
        return f"after {self.env_steps:,} env steps"


BEST: Final = "best"
NEWEST: Final = "newest"
Checkpoint = int | Literal["best", "newest"]
"""Name of a stored policy: the update after which it was kept, or the best or the newest policy."""


def checkpoint_path(out: Path, rank: int, update: Checkpoint | None = None) -> Path:
    """Return the path of a rank's newest checkpoint, or of a kept checkpoint, chosen by update or as the best."""
    if update is None or update == NEWEST:
        return newest_checkpoint(out, rank)
    return best_path(out) if update == BEST else out / Entry.KEPT / f"update-{update:08d}" / f"rank-{rank:04d}.h5"


def has_verdict(out: Path) -> bool:
    """Return whether evaluations have judged a run's controller; raise ResultsError if that cannot be read."""
    return exists(best_path(out)) and "verdict" in load_checkpoint(best_path(out), without=("learner", "contest"))


def find_policy(out: Path, *, rank: int | None = None, update: Checkpoint | None = None) -> StoredPolicy:
    """Read the policy of a run from its checkpoints: of one rank, or the weighted mean of all.

    While a run trains, its ranks save at different times. Without `rank` and `update`, a run with a verdict on its
    controller gives its best policy, which may be that controller. Otherwise the default is the newest policy.

    Raise ResultsError if there is no such run, rank or checkpoint, a checkpoint is damaged, or a mean is requested
    although the ranks never exchanged parameters. If such ranks had tasks, the result has a policy for each task.
    """
    if isinstance(update, str) and update not in (BEST, NEWEST):
        raise ResultsError(f"the checkpoint is {update!r}; must be the number of an update, 'best' or 'newest'")
    run = open_run(out)
    job = parse_job(run.job_toml, f"{run.path}/job.h5").in_run(run.path)
    if update is None:
        update = BEST if rank is None and job.environment.controller and has_verdict(run.path) else NEWEST
    if update == BEST:
        if rank:
            raise ResultsError(f"{run.path}: rank is {rank}; must be 0, the only rank that saves a best policy")
        if not exists(best_path(run.path)):
            raise ResultsError(
                f"{run.path}: no best policy yet: it needs an evaluation, or 10 episodes of rank 0, not counting each "
                "simulator's first"
            )
        rank = 0
    num_ranks = run.num_ranks if isinstance(update, str) else _num_ranks_at(run.path, update)
    if rank is not None and rank >= num_ranks:
        raise ResultsError(f"{run.path}: rank is {rank}; must lie in [0, {num_ranks - 1}]")
    if rank is None and num_ranks > 1 and not job.gossip.traits.one_policy:
        if run.task_names:
            return _find_policies_of_tasks(run, update)
        # The mean of networks that were trained separately is not a useful policy.
        raise ResultsError(
            f"{run.path}: its {num_ranks} ranks never exchanged parameters, so they have no policy in common; "
            "choose one with --rank R in `evaluate` and `export`"
        )
    ranks = range(num_ranks) if rank is None else [rank]
    mean, updates, env_steps, time_s, constants = WeightedMean(), [], 0, 0.0, None
    local_values = []
    for each in ranks:
        path = checkpoint_path(run.path, each, update)
        state = load_checkpoint(path)
        try:
            # Multiplying by the weight and dividing again would change the parameters of a single rank.
            weight = float(state["weight"]) if rank is None else 1.0
            mean += WeightedMean.of({"z": np.float32(state["learner"]["z"])}, weight)
            constants = state["learner"].get("constants")
            if (local := state.get("local")) and rank is None and each < len(job.environment.each_task):
                local_values.append(state["learner"]["z"][local["indices"]])  # Rank k has task k.
            updates.append(int(state["counters"]["update"]))
            env_steps += int(state["counters"]["env_steps"])
            time_s = max(time_s, state.get("time_s", 0.0))
        except (KeyError, ValueError) as error:
            raise ResultsError(
                f"{path}: its parameters are missing or do not match the other ranks': {error}"
            ) from error
    if update != BEST:  # The best policy holds the env steps of all ranks.
        env_steps += sum(_env_steps_by(other, time_s) for other in run.all_ranks if other.rank not in ranks)
    if names := run.attributes.get("environment_running_means"):  # New runs refuse such wrappers.
        log.warning("%s: the policy lacks the statistics of %s; train it again without them", run.path, names)
    modules = run.attributes.get("modules", ())
    source = "best" if update == BEST else "mean" if rank is None else f"rank {rank}"
    z = mean.result()["z"]
    parts, masked = (run.attributes.get(f"environment_{name}") for name in ("parts", "masked"))
    is_masked = None if masked is None else bool(masked)
    about = modules, constants, parts or "", is_masked, run.num_ranks * job.environment.num_envs
    policy = StoredPolicy(
        job, z, source, tuple(updates), env_steps, *about, is_controller=state.get("is_controller", False)
    )
    if local and len(values := local.get("values", np.array(local_values))):
        return policy.with_local(local["indices"], values)
    return policy


def _find_policies_of_tasks(run: Run, update: Checkpoint) -> StoredPolicy:
    """Return for each task the policy of the first rank that has learnt it."""
    ranks = {
        run.task_names[task]: file.rank for file in reversed(run.ranks) for task in file.attributes.get("tasks", ())
    }
    if missing := [name for name in run.task_names if name not in ranks]:
        raise ResultsError(f"{run.path}: the file of the rank that has learnt the task {missing[0]!r} is missing")
    policies = {rank: find_policy(run.path, rank=rank, update=update) for rank in sorted({*ranks.values()})}
    return replace(
        policies[0],
        source="rank that learnt each task",
        updates=tuple(each.updates[0] for each in policies.values()),
        env_steps=max(each.env_steps for each in policies.values()),
        of_tasks={name: policies[rank] for name, rank in ranks.items()},
        has_common_policy=False,
    )


def _env_steps_by(rank: RankFile, time_s: float) -> int:
    """Return the env steps that a rank had recorded by a job time."""
    rows = rank.updates.read("time_s", "env_steps")
    return int(rows["env_steps"][rows["time_s"] <= time_s].max(initial=0))


def _num_ranks_at(out: Path, update: int) -> int:
    """Return the number of ranks when the checkpoints of an update were saved; a resume may have changed it."""
    files = checkpoint_path(out, 0, update).parent.glob("rank-*.h5")
    kept = sorted(path for path in files if RANK_FILE.fullmatch(path.name))
    if not kept:
        updates = ", ".join(map(str, kept_updates(out)))
        none = "only the newest is kept; see checkpoint.keep_every_updates"
        others = f"checkpoints exist for updates {updates}" if updates else none
        raise ResultsError(f"{out}: no checkpoint of update {update}; {others}")
    try:
        return int(load_checkpoint(kept[0])["num_ranks"])
    except KeyError as error:
        raise ResultsError(f"{kept[0]}: damaged: it holds no {error}") from error


def kept_updates(out: Path) -> list[int]:
    """Return the updates after which checkpoints are kept beside the newest, ascending."""
    names = (path.name.removeprefix("update-") for path in (out / Entry.KEPT).glob("update-*"))
    return sorted(int(name) for name in names if name.isdecimal())
