"""GALA in one file: A2C on CartPole in plain torch. Two lines make its ranks gossip.

Run it by `mpirun -n 4 python jobs/gala_in_one_file.py [SEED]`.
"""

import sys
from collections.abc import Iterator

import gymnasium as gym
import torch
from mpi4py import MPI
from torch import nn

import galampi

NUM_UPDATES, ROLLOUT_STEPS, NUM_SIMULATORS = 300, 32, 16  # on each rank
LEARNING_RATE, GAMMA, MAX_GRADIENT_NORM = 3e-3, 0.99, 0.5


def network(num_outputs: int) -> nn.Module:
    """Return a network from CartPole's four observations to `num_outputs` numbers."""
    return nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, num_outputs))


@torch.no_grad()
def rollouts(actor: nn.Module, seed: int) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield rollouts: observations [T + 1, B, 4], and actions, rewards, terminated, ended and valid, each [T, B]."""
    simulators = gym.make_vec("CartPole-v1", NUM_SIMULATORS)
    observation, _ = simulators.reset(seed=seed)
    ended = [False] * NUM_SIMULATORS
    while True:
        observations, rows = [torch.tensor(observation)], []
        for _ in range(ROLLOUT_STEPS):
            action = torch.multinomial(actor(observations[-1]).softmax(-1), 1).squeeze(-1)
            valid = ~torch.tensor(ended)  # The step after the end of an episode only resets the simulator.
            observation, reward, terminated, truncated, _ = simulators.step(action.numpy())
            ended = terminated | truncated
            observations.append(torch.tensor(observation))
            rows.append((action, torch.tensor(reward), torch.tensor(terminated), torch.tensor(ended), valid))
        yield torch.stack(observations), *map(torch.stack, zip(*rows, strict=True))


def a2c_loss(actor: nn.Module, critic: nn.Module, rollout: tuple[torch.Tensor, ...]) -> torch.Tensor:
    """Return the loss of A2C with n-step returns (Mnih et al., arXiv 1602.01783)."""
    observations, actions, rewards, terminated, ended, valid = rollout
    values = critic(observations).squeeze(-1)
    with torch.no_grad():
        returns = values.clone()
        for t in reversed(range(ROLLOUT_STEPS)):
            future = torch.where(ended[t], values[t + 1], returns[t + 1])
            returns[t] = 0.1 * rewards[t] + GAMMA * ~terminated[t] * future  # Small values are learnt sooner.
    errors = (returns - values)[:-1][valid]
    advantages = ((errors - errors.mean()) / (errors.std() + 1e-8)).detach()
    policy = torch.distributions.Categorical(logits=actor(observations[:-1][valid]))
    return (-policy.log_prob(actions[valid]) * advantages - 0.01 * policy.entropy() + 0.5 * errors**2).mean()


@torch.no_grad()
def play(actor: nn.Module, seed: int) -> float:
    """Return the episodic return of the most likely actions."""
    simulator = gym.make("CartPole-v1")
    observation, _ = simulator.reset(seed=seed)
    episodic_return, terminated, truncated = 0.0, False, False
    while not (terminated or truncated):
        observation, reward, terminated, truncated, _ = simulator.step(int(actor(torch.tensor(observation)).argmax()))
        episodic_return += float(reward)
    return episodic_return


def main(seed: int = 0) -> None:
    """Train on all ranks, and play their common policy on rank 0."""
    comm = MPI.COMM_WORLD
    own_seed = seed * comm.size + comm.rank
    torch.manual_seed(own_seed)
    torch.set_num_threads(1)
    actor, critic = network(2), network(1)
    parameters = [*actor.parameters(), *critic.parameters()]

    adam = torch.optim.Adam(parameters, LEARNING_RATE)
    optimizer = galampi.GossipOptimizer(adam)  # All ranks start from the parameters of rank 0.
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, NUM_UPDATES)
    experience = rollouts(actor, own_seed)
    for _ in range(NUM_UPDATES):
        optimizer.zero_grad()
        a2c_loss(actor, critic, next(experience)).backward()
        nn.utils.clip_grad_norm_(parameters, MAX_GRADIENT_NORM)
        optimizer.step()
        scheduler.step()
    optimizer.close()  # All ranks end with the same parameters.

    if comm.rank == 0:
        mean_return = sum(play(actor, episode) for episode in range(20)) / 20
        print(f"mean return of 20 episodes: {mean_return:.0f} (CartPole counts as solved from 475)")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
