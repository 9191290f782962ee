"""Objectives, optimizers and distributions of a user, valid and invalid."""

import torch
from torch import distributions, nn

from galampi.learning import ActionDistribution, Objective

ALL_OWN = {
    "learner.objective": "support.algorithms:Curious",
    "learner.optimizer": "torch.optim:NAdam",
    "network.distribution": "support.algorithms:Tempered",
}
SEEN = []
"""Arguments of the calls of `Spy`, and of `spy_optimizer`."""


class Same(Objective):
    """The default objective, which no fast path recognises."""


class Spy(Objective):
    def __init__(self, setup, amount=0.0):
        super().__init__(setup)
        self.amount = amount

    def bonus(self, steps):
        SEEN.append(steps)
        return self.amount * steps.next_observations[:, 0]

    def forward(self, batch):
        SEEN.append(batch)
        return super().forward(batch)


class Curious(Objective):
    """Predicts the next observation from the features, rewards the rare ones, and counts its calls."""

    def __init__(self, setup):
        super().__init__(setup)
        self.model = nn.Linear(setup.num_features, 1)
        self.register_buffer("num_calls", torch.tensor(0))

    def bonus(self, steps):
        return 0.01 * steps.next_observations.flatten(1).square().mean(1)

    def forward(self, batch):
        self.num_calls = self.num_calls + 1
        error = (self.model(batch.features)[:, 0] - batch.next_observations.flatten(1)[:, 0]).square().mean()
        batch.record(error=error, num_calls=self.num_calls)
        return super().forward(batch) + error


class Marked(Curious):
    """Has a last parameter without a gradient, which is 0 until rank 1 sets it to 1."""

    def __init__(self, setup):
        super().__init__(setup)
        self.marks = nn.ParameterList([torch.zeros(1)])

    def forward(self, batch):
        from mpi4py import MPI

        if MPI.COMM_WORLD.rank == 1:
            self.marks[0].data.fill_(1)
        return super().forward(batch)


class Twice(Objective):
    """Half of the value loss comes from a second pass through the network."""

    def value_loss(self, batch):
        again = (batch.predict(batch.observations).values - batch.returns).square().mean()
        return (super().value_loss(batch) + again) / 2


class Faulty(nn.Module):
    def __init__(self, setup, fault):
        super().__init__()
        self.fault = fault
        if fault == "constructor":
            raise KeyError("width")

    def bonus(self, steps):
        zeros = torch.zeros(len(steps.actions))
        return {"bonus-shape": zeros[:, None], "bonus-nan": zeros / 0, "bonus-array": zeros.numpy()}.get(
            self.fault, zeros
        )

    def forward(self, batch):
        loss = (batch.values.square() - batch.log_probs * batch.advantages).mean()
        faults = {
            "shape": lambda: batch.values,
            "float": loss.item,
            "detached": loss.detach,
            "nan": lambda: loss * torch.nan,
            "raises": lambda: batch.prizes,
            "derivative": lambda: loss + (0 * loss).sqrt(),
            "backward": lambda: batch.values.exp().mul_(2).mean(),
            "no-policy": lambda: batch.values.square().mean(),
        }
        return faults.get(self.fault, lambda: loss)()


class Tempered(ActionDistribution):
    """The default distribution, with a learnt factor on the outputs."""

    def __init__(self, action_space):
        super().__init__(action_space)
        self.factor = nn.Parameter(torch.tensor(3.0))

    def forward(self, outputs, masks):
        return super().forward(self.factor * outputs, masks)


class Other(nn.Module):
    """A distribution by name, with two outputs for each component."""

    def __init__(self, action_space, name):
        super().__init__()
        self.name, self.num_outputs = name, 2 * (action_space.shape or (1,))[0]
        if name == "no-size":
            del self.num_outputs

    def forward(self, outputs, masks):
        first, second = outputs.chunk(2, 1)
        normal = distributions.Normal(first, second.exp(), validate_args=False)
        return {
            "beta": lambda: distributions.Beta(1 + first.exp(), 1 + second.exp()),
            "squashed": lambda: distributions.TransformedDistribution(normal, distributions.TanhTransform()),
            "bernoulli": lambda: distributions.Bernoulli(logits=first - second),
            "unmasked": lambda: distributions.Categorical(logits=outputs),
            "normal": lambda: normal,
            "tensor": lambda: outputs,
            "one-row": lambda: distributions.Normal(first[0], 1.0),
            "wide": lambda: distributions.Normal(outputs, 1.0),
            "nan": lambda: distributions.Normal(first * torch.nan, 1.0, validate_args=False),
        }[self.name]()


def spy_optimizer(parameters, lr):
    SEEN.append(parameters)
    return torch.optim.SGD(parameters, lr)


class Rebinding(torch.optim.Optimizer):
    """SGD with momentum, which makes new tensors for state and parameters, and flattens its gradients by `view`."""

    def __init__(self, parameters, lr, factor=1.0):
        super().__init__(parameters, {"lr": lr, "factor": factor})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                state = self.state[parameter]
                state["mean"] = 0.9 * state.get("mean", 0) + parameter.grad.view(-1).view_as(parameter)
                parameter.data = parameter.data - group["lr"] * group["factor"] * state["mean"]


def not_an_optimizer(parameters, lr):
    return "adam"


def clamp(module, way):
    """Keep the parameters of a module within [-0.1, 0.1], in one of three ways."""
    for name, parameter in [*module.named_parameters(recurse=False)]:
        if way == "in place":
            parameter.data.clamp_(-0.1, 0.1)
        elif way == "assigned":
            parameter.data = parameter.data.clamp(-0.1, 0.1)
        else:
            setattr(module, name, nn.Parameter(parameter.detach().clamp(-0.1, 0.1)))


def clamping(module, way, part=None):
    (part or module).register_forward_pre_hook(lambda each, _: clamp(each, way))
    return module


def clamped_trunk(encoding, way):
    return clamping(nn.Linear(encoding.shape[0], 4), way)


def clamped_distribution(space, way):
    return clamping(ActionDistribution(space), way)


def clamped_objective(setup, way):
    return clamping(objective := Curious(setup), way, objective.model)


class Flattening(nn.LSTM):
    def __init__(self, encoding):
        super().__init__(encoding.shape[0], 8)

    def forward(self, observations):
        self.flatten_parameters()
        return super().forward(observations[None])[0][0]


def scheduled_adam(parameters, lr, milestone):
    optimizer = torch.optim.Adam(parameters, lr)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [milestone])
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    return optimizer


class Asking(Spy):
    info_keys = "time", "typo"
