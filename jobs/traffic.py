"""Traffic lights in SUMO, on the networks of RESCO (Ault & Sharon, NeurIPS 2021) that come with sumo-rl.

An episode is an hour of traffic, and an action chooses the green phase for 5 s. A vehicle's delay is its wait to enter
the network, plus the time that it loses below its desired speed.
"""

import os
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import gymnasium as gym
import numpy as np

os.environ["LIBSUMO_AS_TRACI"] = "quiet"  # SUMO as a library: much faster, but only one simulation in a process.
try:
    import sumo  # noqa: F401 (sets SUMO_HOME for sumo_rl)
    import sumo_rl
    from pettingzoo import ParallelEnv
except ModuleNotFoundError as error:
    raise ImportError(f"{error.name} is not installed: pip install 'galampi[sumo]'") from error


class City(sumo_rl.SumoEnvironment):
    """A RESCO network, in which each episode has its own seed, and delays are summed."""

    def __init__(self, network: str, sumo_options: str = "", **options: Any) -> None:
        self.sumo: Any = None
        folder = Path(sumo_rl.__file__).parent / "nets" / "RESCO" / network
        scenario = {each.tag: each.get("value", "") for each in ElementTree.parse(folder / f"{network}.sumocfg").iter()}
        routes, begin_s = next(folder.glob("*.rou.xml")), int(scenario.get("begin", 0))
        super().__init__(
            str(folder / scenario["net-file"]),
            str(routes),
            begin_time=begin_s,
            additional_sumo_cmd=f"--device.tripinfo.probability 1 --precision 6 {sumo_options}",
            add_system_info=False,
            add_per_agent_info=False,
            sumo_warnings=False,
            **{"num_seconds": 3600, "yellow_time": 3, "reward_fn": "queue"} | options,
        )
        departures_s = [float(each.get("depart", -1)) for each in ElementTree.parse(routes).getroot()]
        self._num_vehicles = sum(begin_s <= time_s < self.sim_max_time for time_s in departures_s)

    def reset(self, seed: int | None = None, **_: Any) -> Any:
        """Start an episode. Without a seed, sumo-rl would repeat the last one."""
        return super().reset(seed=int(self.np_random.integers(2**31)) if seed is None else seed)

    def mean_delay_s(self) -> float:
        """Return the delay so far of vehicles that have arrived, drive or wait to enter, per vehicle of the episode."""
        simulation, vehicle = self.sumo.simulation, self.sumo.vehicle
        count, *means_s = (
            float(simulation.getParameter("", f"device.tripinfo.{key}")) for key in ("count", "timeLoss", "departDelay")
        )
        driving_s = sum(vehicle.getTimeLoss(each) + vehicle.getDepartDelay(each) for each in vehicle.getIDList())
        waiting_s = sum(map(vehicle.getDepartDelay, simulation.getPendingVehicles()))
        return float((count * sum(means_s) + driving_s + waiting_s) / self._num_vehicles)


class TrafficLight(gym.Env[Any, Any]):
    """A network with one light. The return is minus the mean delay of a vehicle, in seconds."""

    def __init__(self, network: str = "ingolstadt1", **options: Any) -> None:
        self.city = City(network, single_agent=True, **options)
        if len(self.city.ts_ids) > 1:
            raise ValueError(f"{network} has {len(self.city.ts_ids)} lights; use traffic:TrafficLights")
        self.observation_space, self.action_space = self.city.observation_space, self.city.action_space

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start the hour."""
        self._delay_s = 0.0
        return self.city.reset(seed)[0], {}

    def step(self, action: int) -> tuple[Any, ...]:
        """Show a phase. A reward for short queues would also pay for keeping vehicles out of the network."""
        observation, _, terminated, truncated, _ = self.city.step(action)
        before_s, self._delay_s = self._delay_s, self.city.mean_delay_s()
        return observation, before_s - self._delay_s, terminated, truncated, {"delay_s": self._delay_s}

    def close(self) -> None:
        """End the simulation."""
        self.city.close()


class TrafficLights(ParallelEnv):
    """A network whose lights are players. Each sees its own number and lanes, and loses 1 for each queued vehicle."""

    def __init__(self, network: str = "cologne3", **options: Any) -> None:
        self.city = City(network, **options)
        self.possible_agents = self.city.ts_ids
        self._size = max(self.city.observation_spaces(light).shape[0] for light in self.possible_agents)
        self._num_phases = {light: self.city.action_spaces(light).n for light in self.possible_agents}

    def observation_space(self, agent: str) -> gym.Space[Any]:
        """Return the space of the largest junction; the others are padded with zeros."""
        return gym.spaces.Dict(
            light=gym.spaces.Discrete(self.max_num_agents), lanes=gym.spaces.Box(0, 1, (self._size,))
        )

    def action_space(self, agent: str) -> gym.Space[Any]:
        """Return the phases of the largest junction; the others have a mask."""
        return gym.spaces.Discrete(max(self._num_phases.values()))

    def reset(self, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start the hour."""
        self.agents = list(self.possible_agents)
        return self._observe(self.city.reset(seed), {})

    def step(self, actions: dict[str, int]) -> tuple[Any, ...]:
        """Show a phase at each light."""
        lanes, rewards, ends, _ = self.city.step(actions)
        has_ended = ends["__all__"]
        observations, infos = self._observe(lanes, {"delay_s": self.city.mean_delay_s()} if has_ended else {})
        self.agents = [] if has_ended else self.agents
        return observations, rewards, dict.fromkeys(lanes, False), dict.fromkeys(lanes, has_ended), infos

    def close(self) -> None:
        """End the simulation."""
        self.city.close()

    def _observe(self, lanes: dict[str, np.ndarray], numbers: dict[str, float]) -> tuple[Any, Any]:
        observations, infos, phases = {}, {}, np.arange(max(self._num_phases.values()))
        for k, light in enumerate(self.possible_agents):
            observations[light] = {"light": k, "lanes": np.pad(lanes[light], (0, self._size - len(lanes[light])))}
            infos[light] = numbers | {"action_mask": phases < self._num_phases[light]}
        return observations, infos
