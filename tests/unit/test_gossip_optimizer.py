"""`GossipOptimizer` on one rank, where it must behave exactly like the optimizer that it wraps."""

import copy
import inspect

import pytest
import torch
from support.own_methods import Watcher
from torch import nn, optim

import galampi
from galampi.errors import UserError
from galampi.jobs.slowmo import SlowMo

pytestmark = pytest.mark.filterwarnings("error::UserWarning")  # Schedulers warn if they miss the optimizer's steps.


def make_model(dtype=torch.float32) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1)).to(dtype)


def train(model, optimizer, scheduler=None) -> list[float]:
    def closure():
        optimizer.zero_grad()
        loss = model(torch.eye(3, dtype=model[0].weight.dtype)).square().sum()
        loss.backward()
        return loss

    losses = []
    for _ in range(3):
        losses.append(optimizer.step(closure).item())
        if scheduler:
            scheduler.step()
    return losses


def grouped_adam(model):
    groups = [{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.3}]
    return optim.AdamW(groups, 0.1, weight_decay=0.5)


@pytest.mark.parametrize("is_scheduler_first", [False, True])
@pytest.mark.parametrize(
    ("make", "dtype"),
    [
        (grouped_adam, torch.float32),
        (grouped_adam, torch.bfloat16),
        (lambda model: optim.LBFGS(model.parameters(), 0.1, max_iter=2), torch.float64),
    ],
)
def test_one_rank_takes_the_steps_of_the_plain_optimizer(make, dtype, is_scheduler_first) -> None:
    expected, model = make_model(dtype), make_model(dtype)
    plain, inner = make(expected), make(model)
    losses = train(expected, plain, optim.lr_scheduler.StepLR(plain, 1))
    scheduler = optim.lr_scheduler.StepLR(inner, 1) if is_scheduler_first else None
    with galampi.GossipOptimizer(inner) as optimizer:
        assert train(model, optimizer, scheduler or optim.lr_scheduler.StepLR(optimizer, 1)) == losses
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_states_of_a_plain_run_load_after_wrapping() -> None:
    expected, model = make_model(), make_model()
    train(expected, plain := grouped_adam(expected))
    plain.param_groups[0]["lr"] = 0.02
    with galampi.GossipOptimizer(grouped_adam(model)) as optimizer:
        model.load_state_dict(expected.state_dict())
        optimizer.load_state_dict(copy.deepcopy(plain.state_dict()))
        assert optimizer.param_groups[0]["lr"] == 0.02
        assert train(model, optimizer) == train(expected, plain)
        torch.testing.assert_close(optimizer.state_dict()["state"], plain.state_dict()["state"])


def test_fused_optimizer_gets_unscaled_gradients() -> None:
    parameter, scaler = nn.Parameter(torch.zeros(1)), torch.amp.GradScaler("cpu", init_scale=8)
    with galampi.GossipOptimizer(optim.SGD([parameter], 1, fused=True)) as optimizer:
        scaler.scale(parameter.sum()).backward()
        scaler.step(optimizer)
    assert parameter.item() == -1


@pytest.mark.parametrize(
    ("wrap", "message"),
    [
        (lambda model: (model, ()), "got a Sequential"),
        (lambda model: (grouped_adam(model), "0.bias"), "holds '0.bias'"),
        (lambda model: (grouped_adam(model), model[0]), "holds Linear"),
        (lambda model: (grouped_adam(model), model[2].state_dict().values()), r"holds .* shape \[1, 3\]"),
        (lambda model: (grouped_adam(model), model.parameters()), "holds all parameters"),
        (lambda model: (grouped_adam(model.to("meta")), ()), "no values yet"),
        (lambda model: (optim.SGD(nn.LazyLinear(2).parameters()), ()), "no values yet"),
        (lambda model: (optim.SGD([torch.zeros(2, dtype=torch.complex64)]), ()), "torch.complex64"),
    ],
)
def test_wrong_arguments_are_refused(wrap, message) -> None:
    optimizer, local = wrap(make_model())
    with pytest.raises(UserError, match=message):
        galampi.GossipOptimizer(optimizer, local=local)


def test_wrong_calls_are_refused() -> None:
    group = {"params": [nn.Parameter(torch.zeros(1))]}
    with pytest.raises(UserError, match="topology is 'rign'; must be 'exponential'"):
        galampi.GossipOptimizer(grouped_adam(make_model()), topology="rign")
    with galampi.GossipOptimizer(grouped_adam(make_model())) as optimizer:
        with pytest.raises(UserError, match="without gossip"):
            galampi.GossipOptimizer(optimizer)
        with pytest.raises(UserError, match="state_dict"):
            copy.deepcopy(optimizer)
        optimizer.add_param_group(group)
        with pytest.raises(UserError, match="cannot be added"):
            optimizer.step()
    optimizer.close()
    with pytest.raises(UserError, match="after close"):
        optimizer.step()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"model": "net"}, "`model` is a str"),
        ({"method": "fedavg"}, "must be one of 'push-sum'"),
        ({"method": dict}, "must be a subclass of galampi.gossip.Method"),
        ({"method": 3}, "must be a subclass of galampi.gossip.Method"),
        ({"method": SlowMo, "period": 0}, "period is 0"),
        ({"method": SlowMo, "perod": 2}, "did you mean 'gossip.period'"),
        ({"method": "allreduce", "every": 2}, "every is no setting"),
        ({"match_allreduce": False}, "match_allreduce is no setting"),
        ({"period": 2}, "period is not a key"),
    ],
)
def test_wrong_options_are_refused(options, message) -> None:
    with pytest.raises(UserError, match=message):
        galampi.GossipOptimizer(grouped_adam(make_model()), **options)


def test_attributes_of_the_optimizer_are_forwarded_both_ways() -> None:
    with galampi.GossipOptimizer(inner := grouped_adam(make_model())) as optimizer:
        for name in ("state", "param_groups", "defaults"):
            inspect.getattr_static(optimizer, name)  # As `isinstance` with a protocol does, in Lightning.
            setattr(optimizer, name, value := copy.copy(getattr(inner, name)))
            assert getattr(inner, name) is value is getattr(optimizer, name)


def test_hooks_see_the_learning_rate_and_change_the_moments() -> None:
    model = make_model()
    with galampi.GossipOptimizer(grouped_adam(model), method=Watcher) as optimizer:
        train(model, optimizer)
        assert not any(state["exp_avg_sq"].any() for state in optimizer.state.values())
        assert all(state["exp_avg"].any() for state in optimizer.state.values())
        assert optimizer._exchange.method.statistics()["rate"] == 0.1


def test_state_of_the_method_is_saved_and_loads_without_gossip(tmp_path) -> None:
    expected, model = make_model(), make_model()
    with galampi.GossipOptimizer(grouped_adam(expected), method=SlowMo, period=2) as first:
        train(expected, first), train(expected, first)
        torch.save((expected.state_dict(), first.state_dict()), tmp_path / "saved.pt")
        losses = train(expected, first)
    of_model, of_optimizer = torch.load(tmp_path / "saved.pt")
    with galampi.GossipOptimizer(grouped_adam(model), method=SlowMo, period=2) as optimizer:
        model.load_state_dict(of_model)
        optimizer.load_state_dict(of_optimizer)
        assert train(model, optimizer) == losses
    grouped_adam(model).load_state_dict(of_optimizer)
