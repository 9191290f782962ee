"""Checks of `doctor` with more ranks: messages between nodes, silent ranks, and hanging calls of MPI."""

import threading
from pathlib import Path

import pytest

pytestmark = pytest.mark.more


def check_messages(comm, settings=None, give_up=None):
    """Return rank 0's finding on every rank."""
    from galampi.job import load_job
    from galampi.launch.doctor.communication import check_messages
    from galampi.launch.doctor.examination import Examination

    (finding,) = check_messages(Examination(load_job(None, settings or {}), Path("runs"), comm, give_up))
    return comm.bcast(finding)


@pytest.mark.library("doctor")
@pytest.mark.mpi(ranks=4)
def test_messages_arrive_or_name_the_silent_ranks(comm, monkeypatch) -> None:
    from galampi.gossip import Mailboxes
    from galampi.launch.doctor import communication

    finding = check_messages(comm)
    assert (finding.state, "0% of the job's messages leave" in finding.text) == ("ok", True)
    # The finding names the transport of the windows under both MPI libraries.
    assert " by osc/sm, " in finding.text or " by ch4:" in finding.text
    assert "'none'" in check_messages(comm, {"gossip.method": "none"}).text
    monkeypatch.setattr(communication, "_SILENCE_S", 3.0)
    if comm.rank == 2:
        monkeypatch.setattr(Mailboxes, "_send", lambda self, edge, number, message: None)
    finding = check_messages(comm)
    assert finding.state == "failed"
    assert finding.text.startswith("no message in 3 s from rank 2 to 0, ") and "rank 2 to 3" in finding.text


@pytest.mark.slow
@pytest.mark.mpi(ranks=4)
def test_cyclic_placement_sends_more_between_nodes(comm, monkeypatch) -> None:
    from mpi4py import MPI

    monkeypatch.setattr(MPI, "Get_processor_name", lambda: f"node-{comm.rank % 2}")
    figures = check_messages(comm).figures
    # Ranks send over hops 1 and 2. With cyclic placement all messages of hop 1 leave the node; with block placement
    # half of hop 1 and all of hop 2 do.
    assert (figures["share_leaving_node"], figures["share_in_blocks"]) == (0.5, 0.75)
    finding = check_messages(comm, {"gossip.topology": "ring"})
    assert (finding.state, "100% of the job's messages leave" in finding.text) == ("warning", True)


@pytest.mark.mpi(ranks=2)
def test_hanging_mpi_call_is_reported(comm, monkeypatch) -> None:
    from galampi.launch.doctor import communication

    is_reported, reports = threading.Event(), []

    def give_up(finding) -> None:
        reports.append(finding)
        is_reported.set()

    def exchange(mailboxes, topology, rank) -> list[int]:
        if rank == 1:
            comm.recv(source=0)
        else:
            is_reported.wait()
            comm.send(None, 1)
        return []

    monkeypatch.setattr(communication, "_HANG_S", 0.2)
    monkeypatch.setattr(communication, "_exchange", exchange)
    assert check_messages(comm, give_up=give_up if comm.rank == 0 else None).state == "ok"
    assert [finding.state for finding in reports] == ["failed"] * (comm.rank == 0)
    assert comm.rank > 0 or "has not returned for 0 s" in reports[0].text
