"""Checks of `doctor`: each finds its problem, often on one of two ranks.

Tests loop over their cases, because each test starts two ranks.
"""

import errno
import fcntl
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

pytestmark = [pytest.mark.mpi(ranks=2), pytest.mark.more]

CARTPOLE = {"environment.id": "CartPole-v1", "device": "cpu"}


def findings(check, comm, settings=None, out=Path("runs"), **fields):
    """Return rank 0's findings on every rank."""
    from galampi.job import load_job
    from galampi.launch.doctor.examination import Examination

    return comm.bcast(list(check(Examination(load_job(None, settings or {}), out, comm, **fields))))


def test_mpi_library_must_be_the_same_everywhere(comm, monkeypatch) -> None:
    from mpi4py import MPI

    from galampi.launch.doctor.node import check_library

    (finding,) = findings(check_library, comm)
    assert finding.state == "ok"
    with monkeypatch.context() as patch:
        patch.setattr(MPI, "Get_library_version", lambda: f"MPI {comm.rank}, package")
        (finding,) = findings(check_library, comm)
        assert (finding.state, finding.text.count("MPI ")) == ("failed", 2)
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    (finding,) = findings(check_library, comm)
    assert finding.state == "warning" and "serialized" in finding.text


@pytest.mark.one_mpi
def test_omp_num_threads_sets_the_threads_of_torch(comm, monkeypatch) -> None:
    from galampi.runtime.cores_and_threads import find_placement

    for value, num_threads in (("3", 3), ("", None), ("many", None)):
        monkeypatch.setenv("OMP_NUM_THREADS", value)
        placement = find_placement(comm)
        assert placement.num_torch_threads == (num_threads or placement.num_threads)
        assert ("3 threads for torch (OMP_NUM_THREADS), " in str(placement)) == (num_threads is not None)


@pytest.mark.one_mpi
def test_ranks_and_threads_need_cores(comm, monkeypatch) -> None:
    from dataclasses import replace

    from galampi.launch.doctor.node import check_ranks
    from galampi.runtime import cores_and_threads

    found = replace(cores_and_threads.find_placement(comm), cpus=frozenset(range(8)), num_sharing=2)
    for num_cores, num_torch_threads, state in ((1, 1, "warning"), (2, 1, "ok"), (2, 2, "warning"), (4, 2, "ok")):
        crowded = replace(found, num_cores=num_cores, num_torch_threads=num_torch_threads)
        monkeypatch.setattr(cores_and_threads, "find_placement", lambda comm, crowded=crowded: crowded)
        ranks, binding = findings(check_ranks, comm)
        assert "2 ranks on 1 node" in ranks.text
        assert binding.state == state, (num_cores, num_torch_threads)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_speed_names_a_slow_node(comm, monkeypatch) -> None:
    from galampi.launch.doctor import node
    from galampi.launch.doctor.node import check_speed
    from galampi.learning.rollouts.collector import RolloutCollector

    monkeypatch.setattr(node, "_MEASURE_S", 0.5)
    (finding,) = findings(check_speed, comm, CARTPOLE)
    assert len(finding.figures["learner_steps_per_s"]) == 2
    assert min(finding.figures["learner_steps_per_s"]) < min(finding.figures["emulator_steps_per_s"])
    if comm.rank == 1:
        collect = RolloutCollector.collect
        monkeypatch.setattr(RolloutCollector, "collect", lambda self: (time.sleep(1), collect(self))[1])
    (finding,) = findings(check_speed, comm, CARTPOLE)
    assert finding.state == "warning"
    assert "less than half as fast" in finding.advice


@pytest.mark.one_mpi
@pytest.mark.slow
def test_speed_and_window_need_a_valid_job(comm) -> None:
    from galampi.job import load_job
    from galampi.launch.doctor.communication import check_window
    from galampi.launch.doctor.examination import Examination
    from galampi.launch.doctor.node import check_speed

    examination = Examination(load_job(None, {**CARTPOLE, "device": "cuda"}), Path("runs"), comm)
    (finding,) = comm.bcast(list(check_speed(examination)))
    assert finding.state == "failed"
    assert "device is 'cuda'" in finding.text
    assert not list(check_window(examination))


@pytest.mark.one_mpi
def test_window_of_the_replay_learner_has_room_for_transitions(comm, monkeypatch) -> None:
    from support.replay_envs import aim_job

    from galampi.job import load_job
    from galampi.launch.doctor import communication, node
    from galampi.launch.doctor.examination import Examination

    monkeypatch.setattr(node, "_MEASURE_S", 0.05)
    examination = Examination(load_job(None, aim_job()), Path("runs"), comm)
    _, window = (*node.check_speed(examination), *communication.check_window(examination))
    of_messages, of_transitions = 4 * examination.num_parameters, sum(examination.relay.max_in_bytes)
    assert window.text.startswith(f"{(of_messages + of_transitions) / 2**20:.2f} MiB") and of_transitions > 256 * 30


def test_window_has_the_size_of_the_mailboxes(comm) -> None:
    from galampi.launch.doctor.communication import check_window

    for method, text in (
        ("push-sum", "0.02 MiB of mailboxes per rank (exponential), unified memory"),
        ("allreduce", "0.00 MiB of mailboxes per rank (method allreduce), unified memory"),
        ("none", "0.00 MiB of mailboxes per rank (method none), unified memory"),
    ):
        (finding,) = findings(check_window, comm, {"gossip.method": method}, num_parameters=4_600)
        assert finding.state == "ok"
        assert finding.text.startswith(text)


def test_window_needs_shared_and_unified_memory(comm, monkeypatch) -> None:
    from mpi4py import MPI

    from galampi.launch.doctor.communication import check_window

    class FullOnRank1:
        f_bavail, f_frsize = (1, 4096) if comm.rank == 1 else (1 << 40, 4096)
        f_blocks = f_bfree = f_bavail

    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda path: FullOnRank1)
        (finding,) = findings(check_window, comm, num_parameters=1_000_000)
    assert finding.state == "failed"
    assert "/dev/shm" in finding.text and finding.advice
    monkeypatch.setattr(MPI, "WIN_UNIFIED", -1)
    (finding,) = findings(check_window, comm, num_parameters=1_000)
    assert finding.state == "failed"
    assert "unified memory" in finding.text
    assert "MPI library" in finding.advice


def test_network_speed_and_latency_are_measured(comm, monkeypatch) -> None:
    from galampi.launch.doctor import communication
    from galampi.launch.doctor.communication import check_network

    (finding,) = findings(check_network, comm, num_parameters=1 << 19)
    (pair,) = finding.figures["pairs"]
    assert pair["from"].startswith("rank 0 on ")
    assert pair["put_bytes_per_s"] > 0 and pair["latency_s"] > 0
    monkeypatch.setattr(communication, "_SLOW_PUT_BYTES_PER_S", 1e18)
    assert findings(check_network, comm, num_parameters=1 << 19)[0].state == "warning"


@pytest.fixture
def shared_folder(comm, tmp_path) -> Path:
    return Path(comm.bcast(str(tmp_path)))


def refuse(*_, **__) -> None:
    raise OSError(errno.ENOLCK, "No locks available")


@pytest.mark.one_mpi
def test_shared_folder_with_locks_is_ok(comm, shared_folder) -> None:
    from galampi.launch.doctor.file_system import check_files

    (finding,) = findings(check_files, comm, out=shared_folder / "new/run")
    assert finding.state == "ok"
    assert str(shared_folder) in finding.text
    assert not list(shared_folder.iterdir())


@pytest.mark.one_mpi
def test_unusable_folder_fails(comm, tmp_path) -> None:
    from galampi.launch.doctor.file_system import check_files

    for out, text in (
        (tmp_path / str(comm.rank), "do not exist for rank 1"),
        (Path("/proc/run"), "HDF5 cannot write"),
    ):
        (finding,) = findings(check_files, comm, out=out)
        assert finding.state == "failed"
        assert text in finding.text and "\n" not in finding.text


@pytest.mark.one_mpi
def test_file_system_problems_are_warnings(comm, monkeypatch, shared_folder) -> None:
    import h5py

    from galampi.launch.doctor import file_system
    from galampi.launch.doctor.file_system import check_files

    def problems() -> list[str]:
        found = findings(check_files, comm, out=shared_folder)
        assert {finding.state for finding in found} == {"warning"}
        return [finding.text.split(": ")[1] for finding in found]

    monkeypatch.setattr(fcntl, "flock", refuse)
    assert problems() == ["no locks"]
    if comm.rank == 1:
        monkeypatch.setattr(h5py, "File", refuse)
    assert problems() == ["the last rank cannot read a file in use", "no locks"]
    monkeypatch.setattr(file_system, "_SLOW_WRITE_S", 0.0)
    assert problems() == ["the last rank cannot read a file in use", "no locks", "slow"]
    assert not list(shared_folder.iterdir())


@pytest.mark.one_mpi
def test_locks_must_hold_between_nodes(comm, monkeypatch, shared_folder) -> None:
    """Lustre with `localflock` and BeeGFS by default grant the same lock on every node."""
    from mpi4py import MPI

    from galampi.launch.doctor.file_system import check_files

    monkeypatch.setattr(MPI, "Get_processor_name", lambda: f"node-{comm.rank}")
    (finding,) = findings(check_files, comm, out=shared_folder)
    assert finding.state == "ok"
    assert "locks between nodes and reading while writing work" in finding.text
    if comm.rank == 1:
        monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    (finding,) = findings(check_files, comm, out=shared_folder)
    assert finding.state == "warning"
    assert finding.text.endswith("locks hold on one node only: node-1 can lock a file that node-0 has locked")
    assert finding.advice.startswith("`status` and `sweep` cannot tell that a job is alive")
    assert not list(shared_folder.iterdir())


@pytest.mark.one_mpi
@pytest.mark.slow
def test_folder_local_to_each_node_fails(comm, monkeypatch, shared_folder) -> None:
    """Rank 1 does not see the files of rank 0, as in /tmp on a cluster."""
    from galampi.launch.doctor.file_system import check_files

    if comm.rank == 1:
        exists = Path.exists
        monkeypatch.setattr(Path, "exists", lambda path: "galampi-doctor" not in path.name and exists(path))
    (finding,) = findings(check_files, comm, out=shared_folder)
    assert finding.state == "failed"
    assert "do not exist for rank 1" in finding.text
    assert finding.advice == "choose a folder on a file system that all nodes share"
    assert not os.listdir(shared_folder)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_full_disk_fails_and_leaves_no_file(comm, monkeypatch, shared_folder) -> None:
    import h5py

    from galampi.launch.doctor.file_system import check_files

    def fill(*_, **__) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(h5py.Group, "create_dataset", fill)
    (finding,) = findings(check_files, comm, out=shared_folder)
    assert finding.state == "failed"
    assert "No space left on device" in finding.text
    comm.Barrier()
    assert not os.listdir(shared_folder)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_interrupted_check_leaves_no_file(comm, monkeypatch, shared_folder) -> None:
    from galampi.launch.doctor.file_system import check_files

    def interrupt(*_) -> None:
        raise KeyboardInterrupt

    if comm.rank == 0:
        monkeypatch.setattr(fcntl, "flock", interrupt)
        with pytest.raises(KeyboardInterrupt):
            findings(check_files, comm, out=shared_folder)
        for _ in range(2):  # The other rank still waits for the outcome of this step, and for the findings.
            comm.bcast("")
    else:
        findings(check_files, comm, out=shared_folder)
    comm.Barrier()
    assert not os.listdir(shared_folder)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_requested_gpu_must_be_visible(comm, monkeypatch) -> None:
    import torch

    from galampi.launch.doctor.node import check_gpus

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    for device, allocated, state in (
        ("auto", "", "ok"),
        ("cpu", "3", "ok"),
        ("auto", "3", "failed"),
        ("cuda", "", "failed"),
    ):
        monkeypatch.setenv("SLURM_JOB_GPUS", allocated)
        (finding,) = findings(check_gpus, comm, {"device": device})
        assert finding.state == state, (device, allocated)
        is_named = "Slurm gave this job GPU 3, and no rank sees a GPU" in finding.text
        assert is_named == (state == "failed" and allocated != "")


@pytest.mark.one_mpi
@pytest.mark.slow
def test_ranks_share_gpus_by_mps(comm, monkeypatch, tmp_path) -> None:
    import torch

    from galampi.launch.doctor.node import check_gpus

    uuids = ["0"]
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: SimpleNamespace(uuid=uuids[index]))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", lambda: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch, "ones", lambda size, device: torch.zeros(size))
    monkeypatch.setenv("CUDA_MPS_PIPE_DIRECTORY", str(tmp_path))
    (finding,) = findings(check_gpus, comm)
    assert finding.state == "warning"
    assert "1 for 2 ranks; no MPS" in finding.text
    # Either each rank sees only its own GPU as device 0, or both ranks see both GPUs and use one each.
    for uuids in ([str(comm.rank)], ["0", "1"]):
        monkeypatch.setattr(torch.cuda, "device_count", lambda uuids=uuids: len(uuids))
        (finding,) = findings(check_gpus, comm)
        assert (finding.state, "2 for 2 ranks" in finding.text) == ("ok", True)
    (tmp_path / "control").touch()
    (finding,) = findings(check_gpus, comm)
    assert (finding.state, "MPS runs" in finding.text) == ("ok", True)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_energy_needs_a_counter_on_every_node(comm, monkeypatch) -> None:
    from galampi.launch.doctor.node import check_energy
    from galampi.results import energy

    class Meter:
        unread = ("RAPL: energy_uj: Permission denied",)
        ranks = (0,)

        def __init__(self, *, gpus: list[str]) -> None:
            pass

        def counted_j(self) -> dict[str, float]:
            return {"package-0": 1.0} if comm.rank in self.ranks else {}

    monkeypatch.setattr(energy, "EnergyMeter", Meter)
    (finding,) = findings(check_energy, comm)
    assert finding.state == "warning"
    assert "Permission denied" in finding.text
    Meter.ranks = (0, 1)
    (finding,) = findings(check_energy, comm)
    assert (finding.state, "package-0" in finding.text) == ("ok", True)
