"""Seeds every random generator that an environment may use, so that a run can be repeated."""

import copy
import pickle
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

import gymnasium as gym
import numpy as np
from gymnasium.utils import seeding

from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.errors import UserError

MAX_SEED = 2**31 - 1
"""Largest seed of a simulator: the Atari emulator takes 32-bit integers."""
_CONSTRUCTOR_STREAM = 1
"""Extra entropy, so that a constructor draws other random numbers than a reset with the same seed."""
_PENDING: dict[str, tuple[Any, ...]] = {}
"""Calls to make once torch is imported: arguments by function name."""


def first_simulator_seed(job_seed: int, num_restarts: int, rank: int, num_ranks: int, num_envs: int) -> int:
    """Return the seed of a rank's first simulator in training. The simulators of all ranks have consecutive seeds.

    A resume uses new seeds, or it would repeat episodes.
    """
    (first,) = np.random.SeedSequence([job_seed, num_restarts]).generate_state(1, np.uint32)
    return int(first) % (MAX_SEED + 1 - num_ranks * num_envs) + rank * num_envs


def seed_global_generators(*entropy: int) -> None:
    """Seed the global generators of Python, numpy and torch, from which environments may draw."""
    words = np.random.SeedSequence(entropy).generate_state(3, np.uint32)
    random.seed(int(words[0]))
    np.random.seed(int(words[1]))
    call_torch("manual_seed", int(words[2]))


def create_seeded[Env](make: Callable[..., Env], seed: int, *arguments: Any) -> Env:
    """Create an environment whose constructor draws its random numbers from `seed`.

    A constructor may reset its environment. If it fails after such draws, it gets other random numbers and tries again.
    """
    seeds, num_failures = np.random.SeedSequence([seed, _CONSTRUCTOR_STREAM]), 0
    while True:
        before = seeds.n_children_spawned, global_state()
        try:
            with _seeded_defaults(seeds):
                return make(*arguments)
        except UserError:
            num_failures += 1
            if num_failures > MAX_IN_A_ROW or before == (seeds.n_children_spawned, global_state()):
                raise


@contextmanager
def _seeded_defaults(seeds: np.random.SeedSequence) -> Iterator[None]:
    """Derive from `seeds` every generator that gymnasium would seed from the operating system inside this block.

    A constructor may draw from `self.np_random` or sample a space, but gymnasium takes a seed only in `reset`. It
    creates all generators by `seeding.np_random`, so this block replaces that function.
    """
    original = seeding.np_random

    def np_random(seed: int | None = None) -> tuple[np.random.Generator, int]:
        return original(int(seeds.spawn(1)[0].generate_state(1)[0]) if seed is None else seed)

    seeding.np_random = np_random
    try:
        yield
    finally:
        seeding.np_random = original


def seed_spaces(environment: Any, seed: int, of_players: Sequence[gym.Space[Any]] = ()) -> None:
    """Seed the generators of all spaces of an environment and its wrappers, in case they call `sample()`.

    A space that is a class attribute is copied, because all simulators of the process would share its generator.
    """
    layer, spaces = environment, {id(space): space for space in of_players}
    while True:
        for name in ("observation_space", "action_space"):
            class_space = getattr(type(layer), name, None)
            if isinstance(class_space, gym.Space) and name not in vars(layer):
                setattr(layer, name, copy.deepcopy(class_space))
            # The constructor may have given the space of the class to another object, such as an opponent.
            found = (class_space, getattr(layer, name, None), *vars(layer).values())
            spaces |= {id(space): space for space in found if isinstance(space, gym.Space)}
        if isinstance(layer, gym.Wrapper):
            layer = layer.env
        elif of_players and layer is not environment.unwrapped:
            layer = environment.unwrapped
        else:
            break
    for space, child in zip(spaces.values(), np.random.SeedSequence(seed).spawn(len(spaces)), strict=True):
        space.seed(int(child.generate_state(1)[0]))


def seed_after_failure(seed: int, num_failures: int) -> int:
    """Return a new seed, because the same seed would cause the same failure."""
    return int(np.random.SeedSequence([seed, num_failures]).generate_state(1)[0]) >> 1


def global_state() -> bytes:
    """Return the state of the global generators of Python, numpy and torch, for comparisons."""
    torch = sys.modules.get("torch")
    return pickle.dumps((random.getstate(), np.random.get_state(), torch and torch.get_rng_state().tolist()))


class GlobalGenerators:
    """The global generators of Python, numpy and torch, and those that some modules or their classes hold."""

    def __init__(self, modules: Sequence[ModuleType] = ()) -> None:
        classes = [value for module in modules for value in vars(module).values() if isinstance(value, type)]
        self._names = [
            (owner, name)
            for owner in (*modules, *classes)
            for name, value in vars(owner).items()
            if type(value) in (random.Random, np.random.RandomState, np.random.Generator)
        ]

    def save(self) -> Callable[[], None]:
        """Return a function that restores the present state of all generators."""
        calls = [partial(random.setstate, random.getstate()), partial(np.random.set_state, np.random.get_state())]
        if torch := sys.modules.get("torch"):
            calls.append(partial(torch.set_rng_state, torch.get_rng_state()))
        for owner, name in self._names:
            calls.append(partial(setattr, owner, name, generator := getattr(owner, name)))
            if isinstance(generator, np.random.Generator):
                calls.append(partial(setattr, generator.bit_generator, "state", generator.bit_generator.state))
            elif generator is not None:
                calls.append(partial(generator.__setstate__, generator.__getstate__()))

        def restore() -> None:
            for call in calls:
                call()

        return restore


@contextmanager
def restored_generators(modules: Sequence[ModuleType] = ()) -> Iterator[None]:
    """Restore the `GlobalGenerators` after the block, so that a trial simulator does not affect later ones."""
    restore = GlobalGenerators(modules).save()
    try:
        yield
    finally:
        restore()


def call_torch(function: str, *arguments: Any) -> None:
    """Call a function of torch now if torch is imported, else defer it; a later deferred call replaces this one.

    The import would take seconds and hundreds of megabytes in each worker.
    """
    if "torch" in sys.modules:
        getattr(sys.modules["torch"], function)(*arguments)
        return
    if not _PENDING:
        sys.meta_path.insert(0, _TorchFinder())
    _PENDING[function] = arguments


class _TorchFinder:
    """Import hook that makes the pending calls."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        execute: Callable[[ModuleType], None] = spec.loader.exec_module

        def execute_and_call(torch: ModuleType) -> None:
            execute(torch)
            for function, arguments in _PENDING.items():
                getattr(torch, function)(*arguments)

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign, assignment]
        return spec
