"""Create and check the simulators, learner and collector of a rank, and give all ranks the same first parameters."""

import math
import pickle
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from mpi4py import MPI

from galampi.algorithms.build import make_learner, resolve_job
from galampi.environments import Simulators, make_simulators
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.check import separate_for_training
from galampi.environments.seeding import first_simulator_seed, seed_global_generators
from galampi.environments.simulators import check_same_spaces
from galampi.environments.staggered_episodes import stagger_episodes
from galampi.environments.watchdog import limit_hangs
from galampi.errors import USER_CODE_ERRORS, UserError, describe_hardware_error
from galampi.job import Job, ResolvedJob, import_modules
from galampi.job.error_messages import require_environment
from galampi.job.task_placement import check_local_placement, place_tasks
from galampi.job.user_modules import find_changed_code, import_entry_points
from galampi.learning.arrays import Values, assign, to_host
from galampi.learning.learner import BaseLearner
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.networks.choose_device import gains_from_gpu, resolve_device, resolve_precision
from galampi.learning.normalization.running import MAX_UPDATES
from galampi.learning.off_policy.settings import OffPolicySettings
from galampi.learning.rollouts.collector import RolloutCollector
from galampi.runtime.cores_and_threads import Placement
from galampi.runtime.errors_of_ranks import raise_on_all_ranks
from galampi.runtime.memory import keep_freed_memory
from galampi.training.checkpoints.start import Start

_MAX_ROUNDING = 0.01
"""Maximum relative distance between two ranks' initial parameters. Independent draws differ by about sqrt(2)."""


@dataclass
class Learning:
    """Simulators, learner and rollout collector: the parts of a rank that need neither MPI nor files."""

    job: ResolvedJob
    simulators: Simulators
    learner: BaseLearner[Any]
    collector: RolloutCollector
    device: str
    precision: str

    @property
    def stepping_device(self) -> str:
        """Model of the GPU that takes the optimizer steps; empty if the host does."""
        return "" if self.learner.policy.vector.is_on_host else torch.cuda.get_device_name(self.device)


def separate_simulators(job: Job, comm: MPI.Intracomm) -> Job:
    """Give each simulator a process of its own if rank 0 finds that they need it. Collective over comm."""
    with raise_on_all_ranks(comm), limit_hangs(job.max_time_s):
        require_environment(job)
        import_modules(job)
        if comm.rank == 0:
            job = separate_for_training(job, comm.size)
            check_held_out_tasks(job)
    return job.with_environment(own_process=comm.bcast(job.environment.own_process))


@contextmanager
def _explain_hardware_errors() -> Iterator[None]:
    """Raise a refused allocation or a failed GPU as UserError."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if line := describe_hardware_error(error):
            raise UserError(line) from error
        raise


@_explain_hardware_errors()
def make_learning(
    job: Job,
    placement: Placement,
    rank: int,
    num_ranks: int,
    start: Start | None = None,
    *,
    steps_on_host: bool = False,
) -> Learning:
    """Create a rank's simulators, learner and collector; for a new run if `start` is None. Local.

    With `steps_on_host`, a GPU computes only the trunks.
    """
    start = start or Start()
    check_local_placement(job, num_ranks)
    keep_freed_memory()
    torch.set_num_threads(placement.num_torch_threads)
    import_modules(job)
    import_entry_points(job)
    # After the imports, because a module may draw random numbers when it is imported.
    seed_global_generators(job.seed, start.num_restarts, rank, 1)
    job = with_whole_games(job)
    num_envs = job.environment.num_envs
    simulators = make_simulators(
        job.environment,
        seed=first_simulator_seed(job.seed, start.num_restarts, rank, num_ranks, num_envs),
        num_threads=placement.num_threads,
        life_ends_return=job.rollouts.life_ends_return,
        first_number=rank * num_envs,
        tasks=place_tasks(job.environment, rank, num_ranks, in_whole_games(job.environment, 1)),
        is_repeatable=job.gossip.repeatable,
        num_ranks_on_node=placement.num_ranks_on_node,
    )
    try:
        simulators.match_parts(start.parts)
    except UserError as error:
        run = "the run" if start.num_restarts else start.origin.get("origin", "rank 0")
        raise UserError(f"{run}: its policy does not fit this environment: {error}") from None
    simulators.set_job_env_steps(start.env_steps)
    with ExitStack() as on_error:
        on_error.callback(simulators.close)
        resolved = resolve_job(job, simulators, num_ranks)
        check_wrappers(job, simulators, is_new=not start.num_restarts)
        learning = _add_learner(resolved, simulators, placement, rank, num_ranks, start, steps_on_host)
        if not start.num_restarts:
            _check_masks(job, simulators)
        on_error.pop_all()
    return learning


def _add_learner(
    job: ResolvedJob,
    simulators: Simulators,
    placement: Placement,
    rank: int,
    num_ranks: int,
    start: Start,
    steps_on_host: bool,
) -> Learning:
    if job.learner.stagger_episodes:
        stagger_episodes(simulators, job.environment, rank, num_ranks)
    device = resolve_device(job.device, placement.rank_on_node, partial(gains_from_gpu, job, simulators.spaces()))
    if device != "cpu":
        # Otherwise pinned memory makes a context on GPU 0 for every rank.
        torch.cuda.set_device(device)
    convolutions = job.learner.uses_gpu and has_large_convolutions(job.network, simulators.encoding)
    precision = resolve_precision(job.precision, device, convolutions=convolutions)
    learner = make_learner(
        job,
        simulators.spaces(),
        action_seed=(job.seed, start.num_restarts, rank),
        num_ranks=num_ranks,
        device=device,
        precision=precision,
        steps_on_host=steps_on_host,
    )
    if start.learner is not None:
        learner.load_state(start.learner_of_task or start.learner)
        if start.learner_of_task:
            with learner.policy.vector.local.hidden():
                learner.load_state(start.learner)
            learner.refresh()
    if start.origin:
        learner.is_fine_tuning, normalization = True, learner.policy.normalization
        # Other statistics would change the policy, and a small buffer says little about the observations.
        num_updates = min(int(start.origin.get("origin_updates", 0)), MAX_UPDATES)
        normalization.num_prior_updates = math.inf if learner.experience else num_updates
        if not start.num_restarts:
            modules = start.origin_modules
            normalization.transfer(is_same_task=modules is not None and not find_changed_code(job, modules))
    collector = RolloutCollector(
        job,
        simulators,
        learner.policy,
        learner.bonus,
        info_keys=learner.info_keys,
        num_ranks_on_node=placement.num_ranks_on_node,
    )
    return Learning(job, simulators, learner, collector, device, precision)


def with_whole_games(job: Job) -> Job:
    """Round the default number of simulators up to whole multi-agent games; raise UserError for such a given number."""
    environment = job.environment
    if (num_envs := in_whole_games(environment, environment.num_envs)) == environment.num_envs:
        return job
    if "num_envs" in environment.model_fields_set:
        num_players = in_whole_games(environment, 1)
        raise UserError(
            f"environment.num_envs is {environment.num_envs}; must be a multiple of the {num_players} agents of "
            f"{environment.id}, such as {num_envs}: each agent counts as a simulator"
        )
    return job.with_environment(num_envs=num_envs)


def check_wrappers(job: Job, simulators: Simulators, *, is_new: bool) -> None:
    """Raise UserError if a wrapper learns statistics; only describe it in a resumed run. A reset must follow."""
    if names := ", ".join(simulators.find_learning_wrappers()):
        simulators.description["running_means"] = names
        if is_new:
            raise UserError(
                f"{job.environment.id}: a stored policy would lack the statistics of {names}; remove that "
                "normalisation, and any clip after it: galampi normalises observations and rewards itself "
                "(learner.normalize_observations, learner.normalize_returns)"
            )


def check_held_out_tasks(job: Job) -> None:
    """Raise UserError if a held-out task cannot be created, or has other spaces than the first task of training."""
    environment = job.with_held_out_tasks().environment.model_copy(update={"num_envs": 1})
    held_out, spaces = range(len(job.environment.each_task), len(environment.tasks)), []
    for task in (0, *held_out) if held_out else ():
        own = environment.for_task(task)
        with closing(make_simulators(own, seed=0, num_threads=1, life_ends_return=False)) as simulators:
            spaces.append(simulators.spaces())
        check_same_spaces(environment, task, spaces[-1], spaces[0])


def _check_masks(job: Job, simulators: Simulators) -> None:
    """Raise UserError if the simulators have given action masks, and the learner learns from transitions."""
    if simulators.masks is not None and isinstance(job.learner, OffPolicySettings):
        raise UserError(
            f"{job.environment.id} gives action masks, which learner.preset {job.learner.preset!r} does not take: its "
            "loss would count on forbidden actions; use PPO, by learner.preset = 'auto', or remove the masks"
        )


def check_spaces_match(job: Job, simulators: Simulators, comm: MPI.Intracomm) -> None:
    """Raise UserError on every rank unless all have the spaces of rank 0's simulators. Collective over comm."""
    own = simulators.spaces()
    pickled = b""
    # A space of the user's own class may not be picklable, and is then not compared.
    with suppress(*USER_CODE_ERRORS):
        pickled = pickle.dumps(own)
    pickled = comm.bcast(pickled)
    with raise_on_all_ranks(comm):
        first = own
        with suppress(*USER_CODE_ERRORS):
            first = pickle.loads(pickled)
        number = comm.rank * job.environment.num_envs
        check_same_spaces(job.environment.with_placed_tasks(simulators.tasks, number), number, own, first)


def share_parameters(learner: BaseLearner[Any], comm: MPI.Intracomm, start: Start) -> None:
    """Give all ranks of a new run the initial parameters and constants of rank 0. Collective over comm.

    All ranks compute the same parameters from the seed, except for rounding on different processors. Parameters from a
    checkpoint are not overwritten.
    """
    constants = learner.constants
    sizes = comm.allgather((learner.policy.vector.span("learner", "statistics").stop, len(constants)))
    if len(set(sizes)) > 1:
        raise UserError(f"the ranks have networks of different sizes: {sorted(set(sizes))} parameters and constants")
    # Checkpoints of earlier releases have no constants.
    if not all(comm.allgather(start.learner is not None and "constants" in start.learner)):
        comm.Bcast(constants, root=0)
        learner.policy.constants.load(constants)
    job, vector = learner.policy.job, learner.policy.vector
    # A run that starts from another's policy has new parameters of the learner.
    if not start.num_restarts:
        name, reference = next(iter(job.learner.modules.items()), ("preset", job.learner.preset))
        _share_part(vector.values("learner"), f"learner.{name} is {reference!r}", comm)
    if start.learner is None:
        _share_part(vector.values("policy"), f"network.kind is {job.network.kind!r}", comm)
        comm.Bcast(statistics := to_host(vector.values("statistics")), root=0)
        assign(vector.values("statistics"), statistics)
        learner.refresh()


def _share_part(part: Values, subject: str, comm: MPI.Intracomm) -> None:
    first = (parameters := to_host(part)).copy()
    comm.Bcast(first, root=0)
    with raise_on_all_ranks(comm):
        if not np.linalg.norm(parameters - first) <= _MAX_ROUNDING * np.linalg.norm(first):
            raise UserError(
                f"{subject}, whose initial parameters differ between ranks; must draw them from torch's generator"
            )
    assign(part, first)
