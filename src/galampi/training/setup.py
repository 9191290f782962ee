"""Set-up of a rank: `make_rank` creates its parts, and `start_training` writes job.h5 and starts all ranks."""

import json
import logging
import platform
import subprocess
import time
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

from mpi4py import MPI

from galampi.environments.watchdog import limit_hangs
from galampi.gossip.exchange import Exchange
from galampi.gossip.transition_relay import Relay
from galampi.job import Job, describe_updates, dump_job, hash_imported_modules, import_recorded_modules
from galampi.job.user_modules import recorded_data_files, require_same_code
from galampi.learning.learner import BaseLearner
from galampi.learning.networks.choose_device import visible_gpus
from galampi.learning.vectors import lerp
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import open_run
from galampi.results.checkpoint import save_checkpoint
from galampi.results.energy import EnergyMeter
from galampi.results.job_file import JobFile
from galampi.results.schema import TASK_NAMES
from galampi.runtime.cores_and_threads import find_placement
from galampi.runtime.data_files import hash_files, select_inputs, watch_reads
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.runtime.machine import processor_name
from galampi.runtime.mps import start_mps
from galampi.runtime.stop_signals import StopSignals
from galampi.training.checkpoints.checkpoint_set import replace_checkpoints
from galampi.training.checkpoints.save import checkpoint_state
from galampi.training.checkpoints.start import Start
from galampi.training.device_transfers import DeviceTransfers
from galampi.training.learning_setup import check_spaces_match, make_learning, separate_simulators, share_parameters
from galampi.training.monitor.callback import Callback
from galampi.training.rank import Rank
from galampi.training.task_balance import Pace, weigh_tasks
from galampi.training.transition_store import TransitionStore

log = logging.getLogger(__name__)

_PACKAGES = ("galampi", "torch", "mpi4py", "h5py", "gymnasium", "ale-py", "numpy")


def make_rank(job: Job, out: Path, comm: MPI.Intracomm, start: Start, signals: StopSignals, callback: Callback) -> Rank:
    """Create a rank in the state `start`, and save its first checkpoint. Collective over comm."""
    placement = find_placement(comm)
    if job.device == "cuda-mps":
        start_mps(comm)
    recorded = on_rank_0(comm, lambda: dict(open_run(out).attributes)) if start.num_restarts else {}
    if start.num_restarts:
        on_rank_0(comm, lambda: import_recorded_modules(job, recorded.get("modules", ()), log.info, to_train=True))
    started_s = time.time()
    with watch_reads() as read:
        job = separate_simulators(job.in_run(out), comm)
        with raise_on_all_ranks(comm), limit_hangs(job.max_time_s):
            learning = make_learning(job, placement, comm.rank, comm.size, start)
    read = set().union(*comm.gather(read) or ())
    # A resume keeps the first list: since then, the simulators may have written files that they read.
    is_listed = "data_files" in recorded
    data_files = [*recorded_data_files(recorded)] if is_listed else select_inputs(read, started_s, job.modules_folder)
    # Only now, because an environment may import modules when it is created.
    on_rank_0(comm, lambda: require_same_code(job, recorded, out, f"start a new run, with --from {out} for the policy"))
    check_spaces_match(learning.job, learning.simulators, comm)
    start.parts = comm.bcast(learning.simulators.parts)
    # Ranks that average gradients must round alike, which different devices do not.
    steps_on_host = (
        learning.job.gossip.traits.averages_gradients and len(set(comm.allgather(learning.stepping_device))) > 1
    )
    with raise_on_all_ranks(comm):
        # Rank 0 may have the keys of a Dict in another order.
        if learning.simulators.parts != start.parts or (steps_on_host and learning.stepping_device):
            learning.simulators.close()
            learning = make_learning(job, placement, comm.rank, comm.size, start, steps_on_host=steps_on_host)
    signals.reinstall()
    job, learner = learning.job, learning.learner
    share_parameters(learner, comm, start)
    needs_pace = weigh_tasks(learner, comm.allgather(learning.simulators.tasks), comm.rank)
    transitions = None
    if learner.experience:
        transitions = TransitionStore(learner.experience, out, start, comm, placement.num_ranks_on_node)
    exchange = make_exchange(job, learner, comm, start, signals, transitions.relay if transitions else None)
    # Each rank may see only some GPUs of its node.
    uses_gpu = learning.device.startswith("cuda")
    nodes = comm.allgather((placement.hostname, visible_gpus() if uses_gpu else []))
    gpus = dict.fromkeys(gpu for hostname, visible in nodes if hostname == placement.hostname for gpu in visible)
    with raise_on_all_ranks(comm):
        energy = EnergyMeter(gpus=list(gpus) if uses_gpu else None) if placement.rank_on_node == 0 else None
    rank = Rank(
        **vars(learning),
        out=out,
        comm=comm,
        signals=signals,
        placement=placement,
        start=start,
        hostnames=[hostname for hostname, _ in nodes],
        exchange=exchange,
        transitions=transitions,
        data_files=data_files,
        pace=Pace(comm, exchange.control.gives_up_average) if needs_pace else None,
        energy=energy,
        callback=callback,
    )
    # With a checkpoint from the start, a run can be resumed whenever it is killed.
    if start.num_ranks_changed:
        replace_checkpoints(out, checkpoint_state(rank, exact=False), comm)
    else:
        with raise_on_all_ranks(comm):
            save_checkpoint(checkpoint_path(out, comm.rank), checkpoint_state(rank, exact=False))
    return rank


def make_exchange(
    job: Job,
    learner: BaseLearner[Any],
    comm: MPI.Intracomm,
    start: Start,
    signals: StopSignals,
    relay: Relay | None = None,
) -> Exchange:
    """Create a rank's exchange with the others, in the state `start`. Collective over comm."""
    transfers = None if learner.policy.vector.is_on_host else DeviceTransfers(learner.policy.vector.device)
    arguments = transfers.lerp if transfers else lerp, lambda: signals.caught is not None, relay, job.seed
    exchange = Exchange(comm, job.gossip, learner, *arguments, transfers=transfers)
    update, saved = start.counters["update"], start.learner or {}
    with learner.policy.vector.local.hidden():
        start.counters["update"] = exchange.start(start.progress, update, start.weight, start.step_scale, saved)
    learner.refresh()
    return exchange


def start_training(rank: Rank, argv: Sequence[str]) -> None:
    """Write job.h5, describe the job, and start the clocks of all ranks at once. Collective over comm."""
    comm = rank.comm
    # A rank that is still being set up exits on a signal without a save, which would leave the status `running`.
    comm.Barrier()
    on_rank_0(comm, lambda: _write_job_file(rank, argv))
    if comm.rank == 0:
        log.info("%s, %s; %s parameters", rank.precision, rank.device, f"{len(rank.learner.parameters):,}")
        for line in describe_updates(rank.job, comm.size, is_resolved=True, num_done=rank.start.env_steps):
            log.info("%s", line)
    comm.Barrier()
    rank.counters.start_clock()
    if rank.energy is not None:
        rank.energy.start()


def _write_job_file(rank: Rank, argv: Sequence[str]) -> None:
    """Write job.h5. Local, on rank 0."""
    attributes = {
        "job_toml": dump_job(rank.job.with_environment(allow_changed_code=False)),
        "argv": list(argv),
        "num_restarts": rank.start.num_restarts,
        "hostnames": rank.hostnames,
        "processor": processor_name(),
        "num_parameters": len(rank.learner.parameters),
        "num_optimizer_steps": rank.learner.num_steps,
        "num_rounds": rank.exchange.num_rounds,
        "precision": rank.precision,
        "device": rank.device,
        "global_generators": "random, numpy.random and torch seeded on every rank",
        **rank.start.origin,
        **({TASK_NAMES: names} if (names := rank.job.environment.task_names) else {}),
        **{f"environment_{key}": value for key, value in rank.simulators.description.items()},
        "modules": [f"{name} {source}" for name, source in hash_imported_modules(rank.job).items()],
        "data_files": json.dumps(hash_files(rank.data_files, rank.job.modules_folder)),
        **{f"{package.replace('-', '_')}_version": version(package) for package in _PACKAGES},
        "python_version": platform.python_version(),
        "mpi_library": " ".join(MPI.Get_library_version().rstrip("\0").split())[:200],
        "git_commit": _git_commit(),
    }
    JobFile.create(rank.out, attributes, rank.comm.size)


def _git_commit() -> str:
    """Return the git commit of this package; '' if it does not run from a git checkout."""
    file = Path(__file__)
    # The second name is unknown if the package is installed within the checkout of another project.
    command = ["git", "-C", str(file.parent), "rev-parse", "HEAD", f"HEAD:./{file.name}"]
    try:
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).split()[0]
    except OSError, subprocess.CalledProcessError:
        return ""
