"""The gossip examples of docs/reference/python.md."""

import re
import time
from pathlib import Path

import numpy as np
import pytest
from support.limits import DEADLOCK_S

PAGE = Path(__file__).parents[2] / "docs/reference/python.md"


@pytest.mark.more
@pytest.mark.mpi(ranks=[3], timeout=DEADLOCK_S)
def test_documented_lines_average_and_learn(comm) -> None:
    from galampi.gossip import Gossip, Mailboxes, PushSum, exponential

    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.S)
    (averages,) = [block for block in blocks if "gossip.drain(z)" in block]
    (learns,) = [block for block in blocks if "gossip.before_step(z)" in block]
    names: dict = {}
    exec(averages, names)
    # The ranks start at 0, 1 and 2. Their distance from the mean depends on their speeds; the weighted mean does not.
    assert names["z"] == pytest.approx(np.full(1000, 1.0), abs=0.6)
    assert sum(comm.allgather(names["gossip"].mixing.weight * float(names["z"][0]))) == pytest.approx(3, abs=1e-4)

    def gradient(z):
        time.sleep(0.002)  # Otherwise one rank could finish all updates before another rank starts.
        return z - comm.rank

    z = np.full(4, 10.0 * comm.rank, np.float32)
    with Mailboxes(comm, exponential(comm.size), z.size) as mailboxes:
        gossip = Gossip(mailboxes, PushSum())
        known = {"gossip": gossip, "z": z, "learning_rate": np.float32(0.05), "gradient": gradient}
        for _ in range(400):
            exec(learns, known)
        gossip.drain(known["z"])
    # Alone, each rank would converge to its rank number. The last rank to finish pulls the mean towards its number.
    weighted = comm.allreduce(gossip.mixing.weight * float(known["z"][0])) / 3
    assert weighted == pytest.approx(1, abs=0.5)
    assert min(comm.allgather(gossip.mixing.moved)) > 0
