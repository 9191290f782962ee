"""Names that earlier releases exported."""

import numpy as np
import pytest

from galampi import gossip
from galampi.errors import UserError
from galampi.gossip.end_timeout import EndStep
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import SimulatedJob


def test_released_names_methods_and_keywords_still_work() -> None:
    assert gossip.SIGNALLED_PATIENCE_S == 5
    assert gossip.is_heard_of(method="gala") and not gossip.is_heard_of("none")
    with pytest.raises(UserError, match="weight_floor"):
        gossip.refuse_silence(gossip.ring(2), 0.9, all_peers=False)

    patience, stages = gossip.Patience(0.0, 60.0), np.array([gossip.Stage.TRAINING, gossip.Stage.SAVED])
    assert patience.is_over(61.0, None) and patience.is_over_for_messages(stages, 61.0, None)
    assert [patience.ends_job(1, stages, now_s, None) for now_s in (61.0, 67.0)] == [False, True]
    assert not gossip.Patience(0.0, 60.0, hears=False).is_over(61.0, None)

    rank = SimulatedJob(SimulatedGossipSettings(num_ranks=2), Machine()).ranks[0]
    assert [rank.mailboxes.is_to_stop(has_reason=each) for each in (False, True)] == [False, True]
    assert rank.gossip.take_in(rank.z) is False
    for hears, step in ((False, EndStep.WAIT), (True, EndStep.SAVE_ALONE)):
        clock = iter([(0.0, None), (61.0, None)]).__next__
        assert next(rank.gossip.end(rank.z, 60.0, clock, hears=hears)) is step
