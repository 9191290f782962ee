"""Checks of the MPI library and of the nodes: ranks, cores, speed, GPUs and energy counters."""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
from mpi4py import MPI

from galampi.analysis.text_format import format_duration
from galampi.errors import UserError
from galampi.gossip.exchange import topology_of
from galampi.launch.doctor.examination import Examination, Finding, judge
from galampi.results import energy
from galampi.runtime import cores_and_threads, errors_of_ranks
from galampi.runtime.format_numbers import plural
from galampi.runtime.mps import is_mps_running

_MEASURE_S = 2.0


def find_launch_error() -> Finding | None:
    """Return a finding if the launcher belongs to another library, so that every rank is alone. Local."""
    try:
        errors_of_ranks.check_ranks_share_world()
    except UserError as error:
        library = MPI.Get_library_version()
        pmi = "pmix" if "Open MPI" in library else "cray_shasta" if "CRAY MPICH" in library else "pmi2"
        used = f"srun used --mpi={os.environ.get('SLURM_MPI_TYPE', 'none')}; " if "SLURM_STEP_ID" in os.environ else ""
        advice = f"{used}under srun use --mpi={pmi} (`srun --mpi=list` names what the site has), else mpirun"
        return Finding("launch", "failed", str(error), advice)
    return None


def check_library(examination: Examination) -> Iterator[Finding]:
    """Compare the MPI library and its thread level on all ranks."""
    levels = ("single", "funneled", "serialized", "multiple")
    level = next(each for each in levels if getattr(MPI, f"THREAD_{each.upper()}") == MPI.Query_thread())
    names = set(examination.comm.allgather(f"{errors_of_ranks.mpi_library_name()}, threads {level}"))
    text = "; ".join(sorted(names))
    if len(names) > 1:
        yield Finding("mpi", "failed", text, "the nodes have different MPI libraries: load the same modules on all")
        return
    advice = "messages between nodes will move only inside updates; an MPI with MPI_THREAD_MULTIPLE does better"
    yield judge("mpi", text, advice if level != "multiple" else "")


def check_ranks(examination: Examination) -> Iterator[Finding]:
    """Count the ranks of each node, and compare them and their threads with its cores."""
    placements = examination.comm.allgather(cores_and_threads.find_placement(examination.comm))
    by_node = Counter(each.hostname for each in placements)
    each = ", ".join(f"{name}: {count}" for name, count in by_node.items())
    text = f"{plural(len(placements), 'rank')} on {plural(len(by_node), 'node')}: {each}"
    yield judge("ranks", text, figures={"ranks_by_node": dict(by_node)})
    advice = ""
    if any(each.num_cores < each.num_sharing for each in placements):
        advice = (
            "there are more ranks than cores: use fewer ranks per node, --cpus-per-task=1, or mpirun --bind-to none"
        )
    elif any(each.num_torch_threads * each.num_sharing > each.num_cores for each in placements):
        advice = "torch has more threads than there are cores: unset OMP_NUM_THREADS, or set it to cores / ranks"
    yield judge("binding", "; ".join(dict.fromkeys(map(str, placements))), advice)


def check_speed(examination: Examination) -> Iterator[Finding]:
    """Start the job as training does, and measure simulators and learner on all ranks at once."""
    from galampi.launch.try_job import train_one_update
    from galampi.training.learning_setup import make_learning, separate_simulators
    from galampi.training.transition_store import make_relay

    job, comm = examination.job.for_trial, examination.comm
    placed = cores_and_threads.find_placement(comm)
    try:
        job = separate_simulators(job, comm)
        topology_of(job.gossip, comm)
        with errors_of_ranks.raise_on_all_ranks(comm):
            learning = make_learning(job, placed, comm.rank, comm.size)
    except UserError as error:
        advice = "change the job, or ask for other nodes"
        yield Finding("speed", "failed", f"the job does not start: {error}", advice)
        return
    learner, collector = learning.learner, learning.collector
    examination.num_parameters = learner.message.size
    if learner.experience:
        examination.relay = make_relay(learner.experience, comm)
    env_steps, env_s = 0, 0.0
    comm.Barrier()
    began_s = time.monotonic()
    while time.monotonic() - began_s < _MEASURE_S:
        env_steps += train_one_update(learner, collector)
        env_s += collector.env_s
    elapsed_s = time.monotonic() - began_s
    learning.simulators.close()
    alone, trained = np.array(comm.allgather((env_steps / env_s, env_steps / elapsed_s))).T
    text = (
        f"simulators alone {_speed(np.median(alone))} env steps/s per rank; with learning {_speed(trained.min())} to "
        f"{_speed(trained.max())} per rank, {_speed(trained.sum())} in all: {job.total_env_steps:,} take about "
        f"{format_duration(job.total_env_steps / trained.sum())} ({learning.device}, {learning.precision}, "
        f"{len(learner.z):,} parameters)"
    )
    figures = {"emulator_steps_per_s": alone.tolist(), "learner_steps_per_s": trained.tolist()}
    advice = ""
    slow_node = comm.allgather(placed.hostname)[int(trained.argmin())]
    if trained.min() < 0.5 * np.median(trained):
        advice = f"a rank on {slow_node} is less than half as fast as the others; check that node for other load"
    yield judge("speed", text, advice, figures)


def _speed(steps_per_s: float) -> str:
    return f"{steps_per_s:,.0f}" if steps_per_s >= 10 else f"{steps_per_s:.2g}"


def check_gpus(examination: Examination) -> Iterator[Finding]:
    """Count the GPUs of each node and the ranks that share them, and look for MPS."""
    from galampi.learning.networks.choose_device import explain_unusable_gpu, visible_gpus

    device, comm = examination.job.device, examination.comm
    # Identify GPUs by UUID, because every rank may see its own GPU as index 0.
    gpus = comm.allgather(visible_gpus())
    nodes = comm.allgather(MPI.Get_processor_name())
    own_gpus = os.environ.get("SLURM_STEP_GPUS") or os.environ.get("SLURM_JOB_GPUS", "")
    allocated = next(filter(None, comm.allgather(own_gpus)), "")
    own_reason = "" if device == "cpu" else explain_unusable_gpu(nodes[: comm.rank].count(nodes[comm.rank]))
    if reason := next(filter(None, comm.allgather(own_reason)), ""):
        advice = "install a build of torch for the GPU and driver that nvidia-smi shows; --device cpu trains without"
        yield Finding("gpu", "failed" if device.startswith("cuda") or allocated else "warning", reason, advice)
        return
    if not any(gpus):
        if device.startswith("cuda") or (device == "auto" and allocated):
            reason = f"Slurm gave this job GPU {allocated}" if allocated else f"device is {device}"
            advice = "ask for one (--gres=gpu:1) and install a CUDA build of torch; --device cpu trains without"
            yield Finding("gpu", "failed", f"{reason}, and no rank sees a GPU", advice)
        else:
            yield judge("gpu", "none; the network runs on the processor")
        return
    gpus_of: dict[str, set[str]] = defaultdict(set)
    for node, visible in zip(nodes, gpus, strict=True):
        gpus_of[node].update(visible)
    text = ", ".join(f"{node}: {len(gpus_of[node])} for {count} ranks" for node, count in Counter(nodes).items())
    if all(comm.allgather(is_mps_running())):
        yield judge("gpu", f"{text}; MPS runs")
    elif device != "cuda-mps" and any(0 < len(visible) < nodes.count(node) for node, visible in gpus_of.items()):
        yield judge("gpu", f"{text}; no MPS: ranks take turns on the GPU", "--device cuda-mps starts MPS")
    else:
        yield judge("gpu", text)


def check_energy(examination: Examination) -> Iterator[Finding]:
    """Look for energy counters that every rank can read."""
    from galampi.learning.networks.choose_device import visible_gpus

    meter = energy.EnergyMeter(gpus=visible_gpus())
    common = set.intersection(*examination.comm.allgather(set(meter.counted_j())))
    if common:
        yield judge("energy", f"can be measured: {', '.join(sorted(common))}")
    else:
        advice = "reports will say so; ask your site if you need it"
        yield judge("energy", f"cannot be measured: {'; '.join(meter.unread)}", advice)
