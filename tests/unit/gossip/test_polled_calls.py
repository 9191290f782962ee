"""Network calls that one thread advances."""

from galampi.gossip.network_calls import PolledCalls


def test_silent_rank_holds_up_only_its_own_calls_and_few_calls_are_active() -> None:
    calls, active, written, silent = PolledCalls(3), set(), {rank: [] for rank in range(10)}, {0}

    def write(rank, number):
        assert rank not in active and len(active) < 3
        active.add(rank)
        yield
        while rank in silent:
            yield
        active.remove(rank)
        written[rank].append(number)

    for number in range(2):
        for rank in written:
            calls.add(rank, write(rank, number))
    for _ in range(20):
        calls.advance()
    assert calls and written == {rank: [0, 1] if rank else [] for rank in written}
    silent.clear()
    calls.advance()
    calls.advance()
    assert not calls and written[0] == [0, 1]
