"""Traffic lights in SUMO, on the networks of RESCO (Ault & Sharon, NeurIPS 2021) that come with sumo-rl.

An episode is an hour of traffic, and an action chooses the green phase for 5 s. sumo-rl ignores a change right after a
change (`min_green`). A vehicle's delay is its wait to enter the network, plus the time that it loses below its desired
speed.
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
    raise ImportError(f"{error.name} is not installed: pip install '.[sumo]' in galampi's checkout") from error

STEP_S = 5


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
        self._junctions: dict[str, tuple[list[str], np.ndarray, np.ndarray]] = {}

    def reset(self, seed: int | None = None, **_: Any) -> Any:
        """Start an episode. Without a seed, sumo-rl would repeat the last one."""
        return super().reset(seed=int(self.np_random.integers(2**31)) if seed is None else seed)

    def describe(self, light: str) -> dict[str, np.ndarray]:
        """Return the info for the baselines of a light.

        The pressure of a phase is the queue before its green links, less the queue behind them. The plan has the green
        phase for each second of its cycle.
        """
        if light not in self._junctions:
            self._junctions[light] = self._read_junction(light)
        lanes, signs, plan = self._junctions[light]
        return {"pressures": signs @ [*map(self.sumo.lane.getLastStepHaltingNumber, lanes)], "plan": plan}

    def _read_junction(self, light: str) -> tuple[list[str], np.ndarray, np.ndarray]:
        greens = [phase.state for phase in self.traffic_signals[light].green_phases]
        links = self.sumo.trafficlight.getControlledLinks(light)
        lanes = sorted({lane for link in links for ends in link for lane in ends[:2]})
        signs = [[sum((lane == a) - (lane == b) for a, b, _ in link) for lane in lanes] for link in links]
        phase, plan = 0, []
        for each in ElementTree.parse(self._net).iterfind(f"tlLogic[@id='{light}']/phase"):
            phase = greens.index(each.get("state")) if each.get("state") in greens else phase
            plan += [phase] * round(float(each.attrib["duration"]))
        return lanes, np.array([[color in "Gg" for color in state] for state in greens]) @ signs, np.array(plan)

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
        return self.city.reset(seed)[0], self.city.describe(self.city.ts_ids[0])

    def step(self, action: int) -> tuple[Any, ...]:
        """Show a phase. A reward for short queues would also pay for keeping vehicles out of the network."""
        observation, _, terminated, truncated, _ = self.city.step(action)
        before_s, self._delay_s = self._delay_s, self.city.mean_delay_s()
        info = {"delay_s": self._delay_s, **self.city.describe(self.city.ts_ids[0])}
        return observation, before_s - self._delay_s, terminated, truncated, info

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
            infos[light] = numbers | self.city.describe(light) | {"action_mask": phases < self._num_phases[light]}
        return observations, infos


class FixedPlan:
    """Baseline: the junction's own signal plan, to the nearest env step."""

    def __init__(self) -> None:
        self._time_s = 0

    def __call__(self, observation: Any, info: dict[str, Any]) -> int:
        """Return the phase that the plan has in the middle of this env step, which rounds each change."""
        middle_s, self._time_s = self._time_s + STEP_S // 2, self._time_s + STEP_S
        return int(info["plan"][middle_s % len(info["plan"])])


class MaxPressure:
    """Baseline: the phase with the highest pressure (Varaiya 2013); at a tie, the last choice stays."""

    def __init__(self) -> None:
        self._phase = 0

    def __call__(self, observation: Any, info: dict[str, Any]) -> int:
        """Return the phase."""
        if info["pressures"][self._phase] < info["pressures"].max():
            self._phase = int(info["pressures"].argmax())
        return self._phase
