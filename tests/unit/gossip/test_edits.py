"""Messages from before an edit of the parameters, such as a rollback."""

import numpy as np
import pytest
from support.mailboxes import MemoryMailboxes

from galampi.gossip import Gossip, PushSum, ring
from galampi.gossip.averaging import UniformAverage


class Rank:
    """A rank whose one parameter changes only by messages and edits."""

    def __init__(self, gossip: Gossip, value: float) -> None:
        self.gossip, self.z, self.number = gossip, np.full(1, value, np.float32), 0

    def step(self, count: int = 1) -> None:
        for _ in range(count):
            self.number += 1
            self.gossip.step(self.z, self.number)

    def load(self, value: float) -> None:
        self.gossip.note_edit(abs(value - self.z.item()), self.number + 1, self.number + 1)
        self.z[:] = value


def pair(values=(100, 100), mixing=PushSum, **options) -> list[Rank]:
    ends = MemoryMailboxes(ring(2)).ends
    return [Rank(Gossip(end, mixing(), **options), value) for end, value in zip(ends, values, strict=True)]


def run(ranks, num_steps, speeds=(1, 1)) -> None:
    for _ in range(num_steps):
        for rank, speed in zip(ranks, speeds, strict=True):
            rank.step(speed)


@pytest.mark.parametrize("options", [{}, {"delay_updates": 3}, {"mixing": UniformAverage}], ids=str)
@pytest.mark.parametrize("speeds", [(1, 1), (3, 1), (1, 3)])
def test_rollback_at_the_same_time_holds_and_gossip_goes_on(options, speeds) -> None:
    run(ranks := pair(**options), 10, speeds)
    for rank in ranks:
        rank.load(0)
    run(ranks, 6, speeds)
    assert [rank.z.item() for rank in ranks] == [0, 0]
    ranks[0].z[:], ranks[1].z[:] = -1, 1
    run(ranks, 6, speeds)
    assert max(abs(rank.z.item()) for rank in ranks) < 1


def test_rollback_in_the_same_step_holds_if_one_rank_gets_there_later() -> None:
    fast, slow = ranks = pair()
    run(ranks, 10, (3, 1))
    fast.load(0)
    run(ranks, 20)
    slow.load(0)
    run(ranks, 5)
    assert [rank.z.item() for rank in ranks] == [0, 0]


def test_rank_that_edits_alone_listens_again() -> None:
    run(ranks := pair(), 10)
    ranks[0].load(0)
    run(ranks, 30)
    assert 0 < ranks[0].z.item() == pytest.approx(ranks[1].z.item())


def test_change_in_every_step_does_not_keep_a_fast_rank_from_listening() -> None:
    fast, _ = ranks = pair((0, 100))
    for _ in range(30):
        for rank in (fast, *ranks):
            rank.load(rank.z.item() + (-1) ** rank.number / 8)
            rank.step()
    assert fast.z.item() > 20
