"""The line of a job that ends without some ranks."""

from types import SimpleNamespace

import numpy as np
import pytest

from galampi.gossip.mailbox_protocol import Stage
from galampi.results.job_file import JobFile
from galampi.training.ending import _end_without_silent_ranks


@pytest.mark.parametrize("has_failed", [False, True])
def test_resume_is_advised_unless_the_run_has_failed(tmp_path, capsys, has_failed) -> None:
    JobFile.create(tmp_path, {}, 2)
    if has_failed:
        JobFile.fail(tmp_path, 1)
    rank = SimpleNamespace(out=tmp_path, comm=SimpleNamespace(size=2), hostnames=["a", "b"])
    with pytest.raises(AssertionError, match="a job of one rank"):
        _end_without_silent_ranks(rank, np.array([Stage.SAVED, Stage.TRAINING]))
    assert ("--resume" in capsys.readouterr().err) != has_failed
