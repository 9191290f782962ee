"""`GossipOptimizer` between real ranks."""

import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

import galampi
from galampi.errors import UserError
from galampi.launch.local_sweep import mpirun

FAILING_SCRIPT = """
import sys, torch, galampi
from mpi4py import MPI

optimizer = galampi.GossipOptimizer(torch.optim.SGD(torch.nn.Linear(1, 1).parameters()))
while True:
    optimizer.step()
    if MPI.COMM_WORLD.rank == 1:
        {}("a mistake of rank 1")
"""
LOADING_SCRIPT = """
import multiprocessing, sys, torch, galampi
from mpi4py import MPI

class Shard(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield MPI.COMM_WORLD.rank

if __name__ == "__main__":
    galampi.GossipOptimizer(torch.optim.SGD(torch.nn.Linear(1, 1).parameters()))
    assert list(torch.utils.data.DataLoader(Shard(), num_workers=1)) == [MPI.COMM_WORLD.rank]
    assert list(torch.utils.data.DataLoader([7], num_workers=1, multiprocessing_context="spawn")) == [7]
    try:
        sys.exit(1)
    except SystemExit:
        sys.exit(0)
"""


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_steps_keep_their_length_wait_for_nobody_and_end_in_the_mean(comm) -> None:
    import torch
    from torch import nn, optim

    from galampi.gossip import ring

    with pytest.raises(UserError, match=r"parameter 0 is .*\[2, 1\] on rank 1, and .*\[1, 1\] on rank 0"):
        galampi.GossipOptimizer(optim.SGD(nn.Linear(1, 1 + comm.rank).parameters()))

    shared, local = nn.Parameter(torch.tensor(8.0 + comm.rank)), nn.Parameter(torch.full((1 + comm.rank,), 1.0))
    frozen = nn.Parameter(torch.rand(100, generator=torch.manual_seed(comm.rank)), requires_grad=False)
    first_frozen = comm.bcast(frozen.clone())
    with pytest.warns(UserWarning, match="duplicate"):
        inner = optim.AdamW([shared, frozen, frozen, local], lr=1.0, weight_decay=0.25)
    with galampi.GossipOptimizer(inner, local=[local], topology=ring, comm=comm) as optimizer:
        assert shared.item() == 8
        # With a constant gradient, a plain step of this optimizer is z <- 0.75 z - 1.
        shared.grad, local.grad = torch.ones_like(shared), torch.ones_like(local)
        if comm.rank == 0:
            optimizer.step()
            assert shared.item() == pytest.approx(5)
            # The rank has sent half of its weight, but its step is no longer for that.
            optimizer.step()
            assert shared.item() == pytest.approx(2.75)
        comm.Barrier()
        if comm.rank == 1:
            # The message (5, weight 1/2) moves 8 to 7.
            optimizer.step()
            assert shared.item() == pytest.approx(4.25)
        assert optimizer.param_groups[0]["lr"] == 1
    assert shared.item() == pytest.approx((2 * 2.75 + 4.25) / 3, rel=1e-5)
    assert len(set(comm.allgather(shared.item()))) == 1
    assert local.tolist() == pytest.approx([[-1.1875], [-0.25, -0.25]][comm.rank])
    assert torch.equal(frozen, first_frozen)

    # A rank in `close` passes messages on.
    with galampi.GossipOptimizer(optim.SGD([shared], 0.0), comm=comm) as optimizer:
        while comm.rank == 0 and optimizer.gossip.received.sum() < 3:
            optimizer.step()


@pytest.mark.one_mpi
@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_ordinary_scripts(comm) -> None:
    """One test holds all cases, because each test imports torch on every rank."""
    import torch
    from torch import nn, optim

    def wrap(value=0.0, dtype=torch.float32, **options):
        weight = nn.Parameter(torch.tensor([value, -torch.inf], dtype=dtype))
        return weight, galampi.GossipOptimizer(optim.SGD([weight], 1.0), comm=comm, **options)

    def train(weight, optimizer, num_steps, gradient, wait=comm.Barrier):
        for _ in range(num_steps):
            weight.grad = torch.tensor([gradient, 0], dtype=weight.dtype)
            optimizer.step()
            wait()

    # All ranks roll back, with or without further steps. An infinite value stays.
    for num_later_steps, dtype in product((0, 5), (torch.float32, torch.bfloat16)):
        weight, optimizer = wrap(dtype=dtype)
        train(weight, optimizer, 10, -1.0)
        weight.data[0] = 0.5
        train(weight, optimizer, num_later_steps, 0.0)
        optimizer.close()
        assert weight.tolist() == [0.5, -torch.inf]

    # Only rank 1 restores its best parameters.
    weight, optimizer = wrap()
    train(weight, optimizer, 3, -1.0)
    if comm.rank == 1:
        weight.data[0] = 0.5
    optimizer.close()
    assert weight[0] == 0.5

    # A rank without batches waits in a barrier. A hook clamps after each step.
    weight, optimizer = wrap()
    optimizer.register_step_post_hook(lambda *_: weight.data.clamp_(max=4))
    train(weight, optimizer, 10 * comm.rank, -1.0, wait=bool)
    assert weight[0] == 4 * comm.rank
    comm.Barrier()
    optimizer.close()
    assert weight[0] == 4

    # With the model, buffers and frozen layers start and end equal, except the local ones.
    torch.manual_seed(comm.rank)
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2), nn.BatchNorm1d(2))
    frozen = comm.bcast(model[0].weight.clone())
    with galampi.GossipOptimizer(
        optim.SGD(model[1].parameters()), model, local=model[2].buffers(), comm=comm
    ) as optimizer:
        assert torch.equal(model[0].weight, frozen)
        for buffer in model.buffers():
            buffer.fill_(2 * comm.rank)
        optimizer.step()
    assert torch.equal(model[0].weight, frozen) and model[1].num_batches_tracked == 0
    assert (model[1].running_mean.tolist(), model[2].running_mean.tolist()) == ([1, 1], [2 * comm.rank] * 2)

    # Methods run as in a job, and see the gradient of a closure. The optimum of the two quadratics is 0.75.
    from galampi.jobs.choco import ChocoSGD
    from galampi.jobs.dpsgd import DPSGD
    from galampi.jobs.gradient_tracking import GradientTracking
    from galampi.jobs.slowmo import SlowMo

    cases = [("allreduce", {}, 1e-9), (GradientTracking, {}, 1e-9), (DPSGD, {}, 0.05), (ChocoSGD, {}, 0.05)]
    for method, settings, tolerance in [*cases, (SlowMo, {"period": 2, "repeatable": True}, 0.05)]:
        weight, optimizer = wrap(dtype=torch.float64, method=method, **settings)
        optimizer.param_groups[0]["lr"] = 0.1

        def closure(weight=weight):
            weight.grad = None
            ((0.5 + comm.rank) * (weight[0] - comm.rank) ** 2).backward()

        for _ in range(300):
            optimizer.step(closure)
        assert optimizer.total_steps >= 599 and optimizer.sent_bytes
        optimizer.close()
        assert weight.tolist() == [pytest.approx(0.75, abs=tolerance), -torch.inf], method

    # A rank that runs out of batches does not leave the other waiting for its neighbour.
    weight, optimizer = wrap(method=DPSGD)
    train(weight, optimizer, 2 + 4 * comm.rank, -1.0, wait=bool)
    optimizer.close()
    assert weight[0] == (2 * 2 + 6 * 6) / 8


@pytest.mark.one_mpi
@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_on_a_gpu_only_messages_are_copied(comm, monkeypatch) -> None:
    import torch
    from support.emulated_gpu import EmulatedGpu, is_on_gpu

    from galampi.jobs.gradient_tracking import GradientTracking

    copies = []

    class Counting(EmulatedGpu):
        def __torch_function__(self, function, types, arguments=(), options=None):
            result = super().__torch_function__(function, types, arguments, options)
            if function.__name__ in ("copy_", "to", "cpu"):
                source = arguments[function.__name__ == "copy_"]
                copies.extend([result.numel()] * (is_on_gpu(source) != is_on_gpu(result)))
            return result

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: None)
    with Counting():
        for method in ("push-sum", GradientTracking):
            weight = torch.zeros(5, device="cuda").requires_grad_()
            with galampi.GossipOptimizer(
                torch.optim.SGD([weight], 1, foreach=False), method=method, comm=comm
            ) as optimizer:
                weight.grad = torch.full_like(weight, comm.rank)
                copies.clear()
                # Push-sum skips the later messages of rank 0, because rank 1 has not read the first.
                for _ in range(3):
                    if method == "push-sum" and comm.rank == 1 and not copies:
                        comm.recv()
                    optimizer.step()
                if method == "push-sum":
                    assert copies == [5] * (1 + comm.rank)
                    comm.send(None, 1) if comm.rank == 0 else None
                comm.Barrier()
            assert weight.is_cuda and weight.cpu().tolist() == pytest.approx([-1.5] * 5)


@pytest.mark.more
@pytest.mark.parametrize("failure", ["raise OSError", "sys.exit"])
def test_failure_of_one_rank_ends_the_job(failure) -> None:
    command = [*mpirun(2), sys.executable, "-c", FAILING_SCRIPT.format(failure)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)
    assert result.returncode != 0
    assert "a mistake of rank 1" in result.stderr


@pytest.mark.more
@pytest.mark.library
def test_workers_of_a_data_loader_start_and_a_normal_exit_closes(tmp_path) -> None:
    (script := tmp_path / "script.py").write_text(LOADING_SCRIPT)
    subprocess.run([*mpirun(2), sys.executable, script], timeout=DEADLOCK_S, check=True)


@pytest.mark.one_mpi
@pytest.mark.slow
def test_gala_in_one_file_solves_cartpole() -> None:
    """One rank suffices, and leaves nothing to the timing of messages."""
    path = Path(__file__).parents[2] / "jobs/gala_in_one_file.py"
    assert len(path.read_text().splitlines()) <= 100
    output = subprocess.check_output([sys.executable, path], text=True, timeout=DEADLOCK_S)
    assert int(output.partition("episodes: ")[2].split()[0]) >= 475
