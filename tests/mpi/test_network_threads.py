"""Network calls in background threads."""

import threading
import time

import pytest
from support.limits import DEADLOCK_S


@pytest.mark.mpi(ranks=[1], timeout=DEADLOCK_S)
def test_silent_rank_holds_up_only_its_own_calls(comm, monkeypatch) -> None:
    from galampi.gossip import network_calls

    written: dict[int, list[int]] = {rank: [] for rank in range(1000)}
    answers = threading.Event()
    threads = network_calls.NetworkThreads()

    def running():
        return [thread for thread in threading.enumerate() if thread.name.startswith("galampi-network-")]

    def write(rank, number):
        if rank == 5:
            answers.wait()
        written[rank].append(number)

    for number in range(3):
        for rank in written:
            threads.run(rank, lambda rank=rank, number=number: write(rank, number))
    while any(len(numbers) < 3 for rank, numbers in written.items() if rank != 5):
        time.sleep(0.01)
    assert not written[5]
    assert len(running()) <= network_calls._MAX_THREADS
    answers.set()
    threads.finish()
    assert threads.error is None
    assert set(map(tuple, written.values())) == {(0, 1, 2)}

    # Silent ranks, such as a whole node, can block all threads. New threads then start.
    answers.clear()
    heard = threading.Event()
    monkeypatch.setattr(network_calls, "_STUCK_S", 0.2)
    threads = network_calls.NetworkThreads()
    for rank in range(3 * network_calls._MAX_THREADS):
        threads.run(rank, answers.wait)
    threads.run(10**6, heard.set)
    while not heard.wait(0.05):
        threads.add_threads_if_stuck()
    answers.set()
    threads.finish()
    assert threads.error is None

    def fail():
        raise OSError("no network")

    threads = network_calls.NetworkThreads()
    threads.run(3, fail)
    threads.finish()
    assert str(threads.error) == "no network"
