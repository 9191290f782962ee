"""Random jobs keep all invariants, and a broken protocol does not."""

import re
from dataclasses import replace

import pytest
from support.random_jobs import BrokenInvariantError, Scenario, check, draw, find_violation

from galampi.gossip import Gossip, PushSum
from galampi.gossip.mailbox_protocol import MailboxRules, Stage
from galampi.gossip.waiting import EndTimeout

pytestmark = pytest.mark.more

NUM_SEEDS = 50


@pytest.mark.parametrize("first", range(0, NUM_SEEDS, 10))
def test_random_jobs_keep_all_invariants(first) -> None:
    assert list(filter(None, map(find_violation, range(first, first + 10)))) == []


def test_seed_determines_the_job() -> None:
    first, again = (check(draw(8)) for _ in range(2))
    assert draw(8) == draw(8) != draw(9)
    assert [rank.left_s for rank in first.ranks] == [rank.left_s for rank in again.ranks]
    assert (first.z == again.z).all()


def slow_without_exchange() -> Scenario:
    """Return a scenario of two ranks without exchange, in which the slower rank finishes long after the other."""
    alone = next(scenario for scenario in map(draw, range(100)) if scenario.exchange.method == "none")
    return replace(
        alone,
        exchange=replace(alone.exchange, num_ranks=2),
        ending=replace(alone.ending, budget=4000, silent_after_s=60.0),
        update_s=(0.50, 0.55),
        starts_s=(0.0, 0.0),
        **{name: () for name in ("pauses", "deaths", "signals")},
    )


def test_rank_without_exchange_waits_for_a_slower_one() -> None:
    ranks = check(slow_without_exchange()).ranks
    assert [rank.num_updates for rank in ranks] == [2000, 2000]
    assert ranks[1].left_s - ranks[0].left_s > 70


def test_signal_to_a_finished_rank_stops_the_others() -> None:
    done_s = check(slow_without_exchange()).ranks[0].left_s
    ranks = check(replace(slow_without_exchange(), signals=((done_s + 5, 0),))).ranks
    assert {rank.outcome for rank in ranks} == {"whole"}
    assert ranks[0].num_updates == 2000
    assert ranks[1].left_s - done_s < 10


def test_ending_without_a_slow_rank_is_detected(monkeypatch) -> None:
    monkeypatch.setattr("support.ending_jobs.shares_progress", lambda method: True)
    with pytest.raises(BrokenInvariantError, match=r"ranks that exchange nothing have ended {'partial'}"):
        check(slow_without_exchange())


def overwrite_unread_messages(monkeypatch) -> None:
    push = MailboxRules.push

    def broken(self, edge, *message):
        self._acks[edge] = self._num_sent[edge]
        return push(self, edge, *message)

    monkeypatch.setattr(MailboxRules, "push", broken)


def raise_the_flag_at_once(monkeypatch) -> None:
    push = MailboxRules.push

    def broken(self, edge, *message):
        sent = push(self, edge, *message)
        if sent is not None:
            self.raise_flag(edge, int(self._num_sent[edge]))
        return sent

    monkeypatch.setattr(MailboxRules, "push", broken)


def keep_sent_weight(monkeypatch) -> None:
    monkeypatch.setattr(PushSum, "give", lambda self, share, z, read: None)


def drop_compression_error(monkeypatch) -> None:
    give = PushSum.give
    monkeypatch.setattr(PushSum, "give", lambda self, share, z, read: give(self, share, z, z))


def weigh_wrongly(monkeypatch) -> None:
    receive = PushSum.receive

    def broken(self, z, waiting, round_edges):
        before = z.copy()
        used = receive(self, z, waiting, round_edges)
        z += 0.01 * (before - z)
        return used

    monkeypatch.setattr(PushSum, "receive", broken)


def drop_last_messages(monkeypatch) -> None:
    monkeypatch.setattr(Gossip, "_settle", lambda self, z, waiting: None)


def wait_for_a_full_mailbox(monkeypatch) -> None:
    push = MailboxRules.push

    def broken(self, *message):
        while (read := push(self, *message)) is None:
            pass
        return read

    monkeypatch.setattr(MailboxRules, "push", broken)


def do_not_relay_a_stop(monkeypatch) -> None:
    def broken(self):
        self._sync()
        return bool(self._stop[0])

    monkeypatch.setattr(MailboxRules, "stop_announced", property(broken))


def wait_for_ever_at_the_end(monkeypatch) -> None:
    monkeypatch.setattr(EndTimeout, "has_expired", lambda self, now_s, signalled_s: False)
    monkeypatch.setattr(EndTimeout, "should_end_job", lambda self, rank, stages, now_s, signalled_s: False)


def finish_before_messages_arrive(monkeypatch) -> None:
    def broken(self):
        if self.stages[self.rank] < Stage.SENT_ALL:
            self.announce(Stage.SENT_ALL)
        return bool((self.stages >= Stage.SENT_ALL).all())

    monkeypatch.setattr(MailboxRules, "finish", broken)


@pytest.mark.parametrize(
    ("break_a_rule", "found"),
    [
        (overwrite_unread_messages, "is torn"),
        (raise_the_flag_at_once, "is torn|the mailbox is empty"),
        (keep_sent_weight, "weights sum to"),
        (drop_compression_error, "the mass is"),
        (weigh_wrongly, "the mass is"),
        (drop_last_messages, "weights sum to"),
        (wait_for_a_full_mailbox, "waits: it keeps polling"),
        (do_not_relay_a_stop, "ranks stopped training .* apart|have not ended"),
        pytest.param(wait_for_ever_at_the_end, "have not ended", marks=pytest.mark.slow),
        pytest.param(finish_before_messages_arrive, "in flight after a complete end", marks=pytest.mark.slow),
    ],
)
def test_broken_protocol_is_detected(monkeypatch, break_a_rule, found) -> None:
    break_a_rule(monkeypatch)
    for seed in range(2 * NUM_SEEDS):
        try:
            check(draw(seed))
        except BrokenInvariantError as error:
            if re.search(found, str(error)):
                return
    raise AssertionError("no job has shown it")
