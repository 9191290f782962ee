"""A user's gossip.method on one rank: its settings, its traits, and the errors for its mistakes."""

import re
import sys
import time
from unittest.mock import Mock

import pytest
from mpi4py import MPI
from support.own_methods import JOBS, method_job, start_exchange, take_step

from galampi.errors import UserError
from galampi.gossip import Traits
from galampi.gossip.job_control import JobControl
from galampi.job import dump_job, import_modules, load_job, parse_job
from galampi.job.hide_private import Hider

OWN = "support.own_methods"


@pytest.mark.parametrize(
    ("gossip", "message"),
    [
        ({"method": "fedavg"}, "must be one of 'push-sum', 'gala', 'allreduce', 'none', or 'module:Name'"),
        ({"method": "nowhere:Method"}, "gossip.method names the module 'nowhere'"),
        ({"method": "fedavg:Nothing"}, "module 'fedavg' has no such class"),
        ({"method": "pathlib:Path"}, "must be a subclass of galampi.gossip.Method"),
        ({"method": "fedavg:FedAvg", "period": 0}, "gossip.period is 0; must be a whole number at least 1"),
        ({"method": "fedavg:FedAvg", "perod": 2}, "gossip.perod is not a key of a job; did you mean 'gossip.period'?"),
        ({"method": "fedavg:FedAvg", "every": 2}, "gossip.every does nothing: gossip.method is 'fedavg:FedAvg'"),
        ({"method": "allreduce", "every": 2}, "gossip.every does nothing"),
        ({"period": 2}, "gossip.period is not a key of a job"),
        ({"every": 0}, "gossip.every is 0; must be a whole number at least 1"),
    ],
)
def test_wrong_settings_are_refused(gossip, message) -> None:
    with pytest.raises(UserError, match=re.escape(message)):
        method_job(**gossip)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("no-super", "__init__ must call super().__init__(setup)"),
        ("early", "__init__ raises average is only for before_step and after_step"),
        ("factor", "before_step returns nan; must be None, or a factor"),
        ("raises", "after_step raises ValueError: no luck"),
        ("not-finite", "after_step leaves parameters that are not finite"),
        ("replaces", "after_step replaces self.parameters"),
        ("list", "after_step raises average got list; must be a numpy array"),
        ("weight", "after_step raises average got the weight -1"),
        ("early-mix", "__init__ raises mix and gather are only for"),
        ("mix-list", "after_step raises mix got list"),
        ("mix-integers", "after_step raises mix got values of int64"),
        ("mix-weights", "after_step raises mix got the weights {5: 0.5}"),
        ("compress", "after_step raises gather got compress='int4'"),
        ("state", "state returns [1, 'a'] as 'steps'; must be numpy arrays or numbers"),
        ("no-state", "state returns None; must be a dict"),
        ("statistics", "statistics returns array("),
    ],
)
def test_mistakes_in_hooks_are_named(fault, message) -> None:
    with pytest.raises(UserError, match=re.escape(f"gossip.method is '{OWN}:Faulty', whose {message}")):
        exchange, z = start_exchange(MPI.COMM_SELF, method=f"{OWN}:Faulty", fault=fault)
        take_step(exchange, z, 1)
        exchange.method.statistics()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("NeverAverages", "must average in every before_step"),
        ("Method", "defines neither"),
        ("NeverReceives", r"super\(\).before_step"),
        ("NeverSends", r"super\(\).after_step"),
    ],
)
def test_method_that_exchanges_less_than_its_traits_say_is_refused(name, message) -> None:
    with pytest.raises(UserError, match=message):
        take_step(*start_exchange(MPI.COMM_SELF, method=f"{OWN}:{name}"), 1)


def test_subclass_of_push_sum_has_its_traits_and_settings() -> None:
    exchange, z = start_exchange(MPI.COMM_SELF, method=f"{OWN}:HalfSteps", every=2, message="int8")
    assert exchange.traits == Traits(gossips=True, has_weights=True)
    assert take_step(exchange, z, 1) == 0.5


def test_stored_job_has_defaults_and_traits_without_an_import() -> None:
    text = dump_job(method_job(method=f"{OWN}:HalfSteps")).replace(OWN, "gone")
    job = parse_job(text, "stored")
    import_modules(job.for_playing)
    assert job.gossip.traits.has_weights and "gone" not in sys.modules
    assert parse_job(dump_job(method_job(method="fedavg:FedAvg")), "stored").gossip.period == 8


def test_built_in_method_on_the_command_line_drops_the_settings_of_the_users() -> None:
    assert not load_job(JOBS / "cartpole-fedavg.toml", {"gossip.method": "allreduce"}).gossip.own_settings
    assert load_job(JOBS / "cartpole-fedavg.toml", {"gossip.method": "diloco:DiLoCo"}).gossip.period == 8


def test_shared_files_hide_the_texts_of_a_method() -> None:
    gossip = Hider().settings(method_job(method=f"{OWN}:Faulty", fault="secret")).gossip
    assert (gossip.method, gossip.peers) == (f"{OWN}:Faulty", "rotate") and gossip.fault.startswith("<hidden ")


def test_changed_gradient_leaves_the_batch_means_of_statistics_alone() -> None:
    exchange, z = start_exchange(MPI.COMM_SELF, method=f"{OWN}:Clipped")
    exchange.method.gradient[:] = 5
    take_step(exchange, z, 1)
    assert exchange.method.gradient.tolist() == [1, 1, 1, 5]
    exchange.close()


def test_method_that_builds_on_push_sum_sends_heartbeats_between_short_rollouts() -> None:
    """Another rank may wait for this one in an average."""
    control = JobControl(mailboxes := Mock(), method_job(method=f"{OWN}:Clipped", silent_after_s=0.2).gossip, bool)
    time.sleep(0.06)
    control.begin_rollout()
    control.heartbeats.send_if_due(0.0)
    mailboxes.beat.assert_called_once()


def test_subclass_keeps_the_settings_that_its_base_declares() -> None:
    assert method_job(method=f"{OWN}:InheritedPeers", peers="all").gossip.peers == "all"


@pytest.mark.more
def test_hooks_see_learning_rate_weight_and_moments(tmp_path) -> None:
    from galampi import open_run, train

    settings = {"gossip.method": f"{OWN}:Watcher", "total_env_steps": 200, "learner.learning_rate_schedule": "linear"}
    out, _ = train(load_job(JOBS / "cartpole-a2c.toml", settings), tmp_path / "run", quiet=True)
    updates = open_run(out).ranks[0].updates
    assert updates["method.rate"] == pytest.approx(updates["learning_rate"])
    assert (updates["method.weight"] == 1).all() and (updates["method.square"] > 0).all()
