"""Aliases for the names, methods and keyword arguments that earlier releases of `galampi.gossip` exported."""

from functools import wraps
from typing import Any

from galampi.gossip.averaging import Int64s
from galampi.gossip.end_timeout import SIGNAL_TIMEOUT_S, EndTimeout, shares_progress
from galampi.gossip.exchange import Gossip, check_weight_floor
from galampi.gossip.mailbox_protocol import MailboxRules

SIGNALLED_PATIENCE_S = SIGNAL_TIMEOUT_S
is_heard_of = shares_progress
refuse_silence = check_weight_floor


class Patience(EndTimeout):
    """`EndTimeout` with its old method names."""

    is_over = EndTimeout.has_expired
    is_over_for_messages = EndTimeout.has_expired_for_messages

    def __init__(self, since_s: float, silent_after_s: float, *, hears: bool = True) -> None:
        super().__init__(since_s, silent_after_s, shares_progress=hears)

    def ends_job(self, rank: int, stages: Int64s, now_s: float, signalled_s: float | None) -> bool:
        """Call `update_checkpoint_timers`, and return `should_end_job`."""
        self.update_checkpoint_timers(stages, now_s, signalled_s)
        return self.should_end_job(rank, stages, now_s, signalled_s)


def _add_alias(cls: type, old_name: str, name: str, **old_keywords: str) -> None:
    """Let the method `old_name` of a class call the method `name`; `old_keywords` maps old keywords to new ones."""
    method = getattr(cls, name)

    @wraps(method)
    def alias(*arguments: Any, **keywords: Any) -> Any:
        return method(*arguments, **{old_keywords.get(key, key): value for key, value in keywords.items()})

    setattr(cls, old_name, alias)


_add_alias(Gossip, "take_in", "drain_once")
_add_alias(Gossip, "end", "end", hears="shares_progress")
_add_alias(MailboxRules, "is_to_stop", "poll_stop", has_reason="wants_stop")
