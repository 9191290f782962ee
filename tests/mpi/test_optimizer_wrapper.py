"""`GossipOptimizer` between real ranks."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

import galampi
from galampi.errors import UserError
from galampi.launch.local_sweep import mpirun

FAILING_SCRIPT = """
import torch, galampi
from mpi4py import MPI

optimizer = galampi.GossipOptimizer(torch.optim.SGD(torch.nn.Linear(1, 1).parameters()))
while True:
    optimizer.step()
    assert MPI.COMM_WORLD.rank == 0, "a mistake of rank 1"
"""


@pytest.mark.more
@pytest.mark.mpi(ranks=[2], timeout=DEADLOCK_S)
def test_steps_are_scaled_wait_for_nobody_and_end_in_the_mean(comm) -> None:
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
            # The rank has sent half of its weight, so its mean weight is 3/4, and the factor 4/3.
            optimizer.step()
            assert shared.item() == pytest.approx(5 - 4 / 3 * 2.25)
        comm.Barrier()
        if comm.rank == 1:
            # The message (5, weight 1/2) moves 8 to 7. The weight is then 3/2, and the factor 2/3.
            optimizer.step()
            assert shared.item() == pytest.approx(7 - 2 / 3 * 2.75)
        assert optimizer.param_groups[0]["lr"] == 1
    assert shared.item() == pytest.approx((0.5 * 2 + 1.5 * (7 - 2 / 3 * 2.75)) / 2, rel=1e-5)
    assert len(set(comm.allgather(shared.item()))) == 1
    assert local.tolist() == pytest.approx([[-1.1875], [-0.25, -0.25]][comm.rank])
    assert torch.equal(frozen, first_frozen)

    # A rank in `close` must return the weight that it gets, or the last rank would keep ever less.
    with galampi.GossipOptimizer(optim.SGD([shared], 0.0), comm=comm) as optimizer:
        while comm.rank == 0 and optimizer.gossip.received.sum() < 3:
            optimizer.step()


@pytest.mark.more
def test_exception_on_one_rank_ends_the_job() -> None:
    command = [*mpirun(2), sys.executable, "-c", FAILING_SCRIPT]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)
    assert result.returncode != 0
    assert "a mistake of rank 1" in result.stderr


@pytest.mark.slow
def test_gala_in_one_file_solves_cartpole() -> None:
    """One rank suffices, and leaves nothing to the timing of messages."""
    path = Path(__file__).parents[2] / "jobs/gala_in_one_file.py"
    assert len(path.read_text().splitlines()) <= 100
    output = subprocess.check_output([sys.executable, path], text=True, timeout=DEADLOCK_S)
    assert int(output.partition("episodes: ")[2].split()[0]) >= 475
