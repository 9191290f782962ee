"""A network at work: its parameters in a flat vector, its normalisation, and the passes that act with it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import gymnasium as gym
import numpy as np
import torch
from torch import nn

from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.actions.sampler import Sampler
from galampi.learning.arrays import assign
from galampi.learning.cuda_graphs import Captured
from galampi.learning.flat_vector import FlatVector, Part, count_values
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.recurrence import Memory
from galampi.learning.networks.trunk_pass import Array, TrunkPass, to_numpy
from galampi.learning.networks.user_network import Attachments, Constants
from galampi.learning.normalization.running import Normalization
from galampi.learning.optimizers import optimizer
from galampi.learning.rollouts.rollout import Observed, Rollout
from galampi.learning.torch_switches import with_default_switches


class Backend:
    """Chooses the plain code for each computation. `fast_paths/choose.py` has the subclass with fast paths."""

    def trunk_pass(self, network: ActorCritic) -> type[TrunkPass]:
        """Return the class that runs the trunks."""
        return TrunkPass

    def head(self, module: nn.Linear) -> Callable[[np.ndarray], np.ndarray]:
        """Return a function that applies a head to features [N, width], without a gradient."""
        return torch.no_grad()(lambda features: module(torch.from_numpy(features)).numpy())

    def sampler(self, network: ActorCritic) -> type[Sampler]:
        """Return the class that draws actions."""
        return Sampler

    def optimizer_step(self) -> Callable[..., float]:
        """Return the function that takes a step of RMSprop or Adam."""
        return optimizer.take_step

    def of_learner[T](self, definition: T, fast_path: str) -> T:
        """Return the object that computes a part of one learner; its folder has `fast_path`, as `module:Name`."""
        return definition


PLAIN = Backend()


@with_default_switches
def make_network(job: Job, observation_space: gym.Space[Any], action_space: gym.Space[Any], seed: int) -> ActorCritic:
    """Return the network of a job for the spaces of one simulator; raise UserError if it does not fit them."""
    actuation = Actuation(action_space, is_scaled=job.environment.scale_actions)
    return ActorCritic(job, Encoding(observation_space), actuation, seed)


class TrainablePolicy:
    """Policy and value function. Playing needs nothing else; a learner adds its losses and optimizer.

    Attributes:
        job: The job.
        network: Definition of policy and value.
        vector: Flat vector that holds the network's parameters.
        z: [P + M] float32, the part of `vector` that a stored policy consists of: parameters, then statistics of the
            normalisation. Call `refresh` after a change.
        normalization: Normalisation of observations and rewards.
        constants: Buffers of a user's network.
        generator: Random generator for actions and minibatches.
        trunk: Computes the network's features.
        sampler: Draws actions.
        attachments: Parameters of users' modules.
        backend: Chooser of the fast paths.
        refresh: Updates the working copies of the parameters. The collector refreshes the normalisation.
    """

    @with_default_switches
    def __init__(
        self,
        job: Job,
        network: ActorCritic,
        *,
        action_seed: int | tuple[int, ...] = 0,
        device: str = "cpu",
        precision: str = "float32",
        reserved: Mapping[Part, int] = {},
        backend: Backend = PLAIN,
        lives_on_device: bool = False,
    ) -> None:
        """Take over a new network. `reserved` has the sizes of the learner's parts of the vector.

        The trunks compute on `device`. With `lives_on_device`, the vector and all of the network are there too.

        Raise UserError if a setting does not fit the network.
        """
        self.job, self.network, self.backend = job, network, backend
        if device.startswith("cuda"):
            # cuDNN would round the factors in float32 convolutions to 10 bits. This holds for the whole process.
            torch.backends.cudnn.allow_tf32 = False
        entropy = np.random.SeedSequence(action_seed).generate_state(1, np.uint64)
        self.generator = torch.Generator().manual_seed(int(entropy[0]))
        self.normalization = normalization = Normalization(job, network.encoding)
        sizes: dict[Part, int] = {"policy": count_values(network.parameters()), **normalization.sizes, **reserved}
        self.vector = vector = FlatVector(sizes, device if lives_on_device else "cpu")
        network.move_constants(vector.device)
        vector.attach("policy", network.parameters(), network.channels_last_weights())
        self.z, self.constants = vector.values("policy", "statistics"), Constants(network.trunks)
        # Bytes that are not normalised are scaled to [0, 1].
        scale = 1.0 if normalization.columns is not None or normalization.images else network.encoding.scale
        place = torch.device(device), getattr(torch, precision)
        self.trunk = backend.trunk_pass(network)(network, vector, scale, place)
        if network.recurrence is not None:
            for parameter in network.recurrence.parameters():
                parameter.data = vector.copies.add(vector.views[parameter], (place[0], torch.float32))
        normalization.attach(vector, self.trunk.arrange)
        self._policy_head, self._value_head = backend.head(network.policy), backend.head(network.value)
        self.sampler = backend.sampler(network)(network, self.generator)
        self.attachments = Attachments(vector)
        if ":" in job.network.kind:
            self.attachments.watch(f"network.kind is {job.network.kind!r}", network.trunks, vector.copies)
        if job.network.distribution:
            self.attachments.watch(network.distribution_subject, network.distribution)
        self.attachments.restore()
        self.refresh: Callable[[], None] = vector.copies.refresh
        if lives_on_device and vector.copies.tensors:
            self.refresh = Captured(vector.copies.refresh, vector.device, vector.copies.tensors)
        # Acting needs only the policy's trunk, unless it is recurrent: one hidden state covers both trunks.
        self._acting = slice(1 if network.recurrence is None else len(network.trunks))

    @property
    def local_indices(self) -> np.ndarray:
        """Indices [L] of the values of `gossip.local` in `z`."""
        part = self.vector.span("policy")
        spans = (span for span in self.vector.local.spans.values() if part.start <= span.start < part.stop)
        return np.asarray(np.r_[:0, *spans] - part.start)

    def encode(self, observations: np.ndarray, out: Array) -> None:
        """Normalise encoded observations [N, ...], and write them to `out`, the first activation."""
        self.trunk.encode(observations, out, self.normalization.statistics)

    def act(self, activations: Sequence[Array], memory: Memory | None = None) -> np.ndarray:
        """Compute the outputs of the policy head as `forward` does, but skip a separate value network if possible."""
        self.trunk.forward(activations, self._acting)
        return self._policy_head(self._features(activations, memory, self._acting)[0])

    def forward(
        self, activations: Sequence[Array], memory: Memory | None = None, *, reuse_activations: bool = False
    ) -> tuple[np.ndarray, np.ndarray]:
        """Compute outputs of the policy head [N, outputs] and values [N], both float32.

        Args:
            activations: Activations of the trunks [N, ...]; the first is the input, and this call fills the others.
                With a hidden state, N is T steps of B simulators, in time-major order.
            memory: Hidden state of a recurrent policy; it becomes the one after the last step.
            reuse_activations: Whether to skip the trunks that `act` has run with the current parameters.
        """
        self.trunk.forward(activations, slice(self._acting.stop if reuse_activations else 0, None))
        features = self._features(activations, memory, slice(None))
        return self._policy_head(features[0]), self._value_head(features[-1]).ravel()

    def _features(self, activations: Sequence[Array], memory: Memory | None, trunks: slice) -> list[np.ndarray]:
        """Return the inputs of the heads, and advance the hidden state of a recurrent policy."""
        features: Sequence[Array] = self.trunk.features(activations)[trunks]
        if memory is not None:
            with torch.no_grad():
                features, memory.state = self.network.remember([*map(torch.as_tensor, features)], memory)
        return [*map(to_numpy, features)]

    def observed(self, rollout: Rollout, *, copies: bool = False) -> Observed:
        """Return the observations of a rollout, with the statistics that the policy acted with."""
        encoding, statistics = self.network.encoding, self.normalization.observation_statistics()
        return Observed(rollout, encoding, statistics, copies=copies)

    @with_default_switches
    def load(self, z: np.ndarray, constants: np.ndarray | None) -> None:
        """Take the values of a stored policy; raise UserError if they belong to another network."""
        if np.shape(z) != self.z.shape:
            raise UserError(
                f"the checkpoint holds {np.size(z)} parameters and statistics; this job needs {len(self.z)}"
            )
        self.attachments.restore()
        assign(self.z, z)
        self.vector.values("recent")[:] = 0
        if constants is not None:
            self.constants.load(constants)
        self.refresh()
        self.normalization.refresh()
