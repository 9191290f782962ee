"""Gossip between hosts whose links are slow, lossy or cut."""

from functools import partial

import pytest
from support.exchange_ranks import LATE, cut_for, end, ranks
from support.hosts import Hosts


@pytest.mark.parametrize("form", [pytest.param("full", marks=pytest.mark.slow), "int8"])
def test_lossy_links_lose_no_message(tmp_path, num_hosts, form) -> None:
    settings = {"form": form, "update_s": 0.02, "after": str(tmp_path), "least": 20}
    with (
        Hosts(num_hosts, tmp_path, **LATE) as hosts,
        ranks(partial(hosts.mpirun, 4 // num_hosts), **settings) as process,
    ):
        end(process, 4)


@pytest.mark.promise
def test_ranks_train_while_a_link_is_cut(tmp_path, cut_s) -> None:
    back = tmp_path / "back"
    settings = {"form": "int8", "update_s": 0.02, "after": str(back), "least": 5}
    with Hosts(2, tmp_path, **LATE) as hosts, ranks(partial(hosts.mpirun, 2), **settings) as process:
        cut_for(hosts, cut_s, back)
        # TCP doubles its retry delay each time, so a step that blocked on the link would last longer than the cut.
        assert end(process, 4)["longest_step_s"] < cut_s
