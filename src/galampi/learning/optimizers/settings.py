"""The settings of the optimizers. The settings of a learner inherit those of the optimizers that it offers."""

from collections.abc import Iterator
from typing import Any, Literal

from pydantic import Field

from galampi.job.section import Reference, Section


class SoapSettings(Section):
    """The settings of `Soap`, which are mostly those of Adam."""

    adam_beta1: float = Field(0.9, ge=0, lt=1)
    """Decay rate of Adam's average of gradients."""
    adam_beta2: float = Field(0.999, ge=0, lt=1)
    """Decay rate of Adam's average of squared gradients."""
    adam_epsilon: float = Field(1e-5, gt=0, le=1)
    """Constant that Adam adds to avoid a division by zero."""
    soap_value_factor: float = Field(3.0, gt=0, le=100)
    """Factor on SOAP's learning rate for the value function's own layers."""


class OptimizerSettings(SoapSettings):
    """The choice between all optimizers."""

    optimizer: Literal["rmsprop", "rmsprop-tf", "adam", "soap"] | Reference = "rmsprop"
    """RMSprop as in torch; as in TensorFlow (epsilon inside the root, mean square starts at 1); Adam; SOAP, which is
    Adam in the eigenbasis of each weight matrix, and takes Adam's settings; or 'module:Name' of a torch optimizer,
    such as 'torch.optim:SGD'."""
    optimizer_kwargs: dict[str, Any] = {}
    """Arguments of a torch optimizer, except lr."""
    rmsprop_alpha: float = Field(0.99, ge=0, lt=1)
    """Decay rate of RMSprop's average of squared gradients."""
    rmsprop_momentum: float = Field(0.9, ge=0, lt=1)
    """Decay rate of the average of gradients along which rmsprop steps; 0 for plain RMSprop. Not for rmsprop-tf. For
    A2C, the default is 0.6."""
    rmsprop_epsilon: float = Field(1e-5, gt=0, le=1)
    """Constant that RMSprop adds to avoid a division by zero. For A2C on large, centred images, the default is
    1e-6, unless warm_up_updates is 0."""
    warm_up_updates: int = Field(0, ge=0, le=100_000)
    """Raise the learning rate linearly from 0 over this many updates, at the start and after each resume. With a
    warm-up, a new run starts the mean square of rmsprop at 0. For A2C with rmsprop on large, centred images, the
    default is 100."""

    def find_unused_by_optimizer(self, *, is_chosen: bool) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield the settings of other optimizers, with the reason. Unless `is_chosen`, a preset may still choose."""
        if is_chosen:
            own = "optimizer_" if ":" in self.optimizer else "rmsprop_" if "rmsprop" in self.optimizer else "adam_"
            others = tuple({"optimizer_", "adam_", "rmsprop_"} - {own})
            names = tuple(name for name in OptimizerSettings.model_fields if name.startswith(others))
            if self.optimizer == "rmsprop-tf":
                names += ("rmsprop_momentum",)
            yield names, f"learner.optimizer is {self.optimizer!r}"
        else:
            names = tuple(name for name in OptimizerSettings.model_fields if name.startswith("rmsprop_"))
            yield names, "neither learner.optimizer nor learner.preset = 'a2c' asks for RMSprop"
        if self.optimizer != "soap":
            yield ("soap_value_factor",), "neither learner.optimizer nor learner.preset names SOAP"
        if ":" not in self.optimizer:
            yield ("optimizer_kwargs",), "learner.optimizer names no torch optimizer as 'module:Name'"
