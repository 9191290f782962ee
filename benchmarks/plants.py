"""Plants and controllers for `controllers.py`. Gains that are arguments come from its option `--tune`."""

import os
from types import SimpleNamespace
from typing import Any

import gymnasium as gym
import numpy as np

GRAVITY = np.array([0, 0, 9.81])


class Cessna(gym.Env[np.ndarray, np.ndarray]):
    """JSBSim's Cessna 172 turns onto a random track at a constant altitude, with the reward of jsbgym."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (11,)), gym.spaces.Box(-1, 1, (3,))

    def __init__(self) -> None:
        os.environ.setdefault("JSBSIM_DEBUG", "0")
        from jsbgym.environment import NoFGJsbSimEnv

        self._flight = NoFGJsbSimEnv()
        self._flight.task._get_target_track = lambda: self.np_random.uniform(0, 360)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start with a new aircraft: JSBSim's own reset keeps some state of the last flight."""
        super().reset(seed=seed)
        self._flight.sim = None
        return self._flight.reset()[0].astype(np.float32), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Hold aileron, elevator and rudder for 0.2 s. The flight ends 1,000 feet from its altitude."""
        state, reward, *_ = self._flight.step(action.astype(float))
        return state.astype(np.float32), reward, bool(abs(state[9]) > 1000), False, {}


class Autopilot:
    """Two cascades, from track to aileron and from altitude to elevator, and a rudder against sideslip."""

    def __init__(self, gains: tuple[float, ...] = (0.07, 1.12, 11, 0.94, 0.0026, 6.2, 0.023, 0.36, 0.031)) -> None:
        self.gains, self._trim = gains, 0.0

    def __call__(self, observation: np.ndarray, info: dict[str, Any]) -> list[float]:
        """Return aileron, elevator and rudder."""
        track_p, max_roll, roll_p, roll_d, altitude_p, pitch_p, pitch_d, pitch_i, slip_p = self.gains
        pitch, roll, slip, roll_rate, pitch_rate, too_high, off_track = observation[[1, 2, 4, 6, 7, 9, 10]].tolist()
        roll_error = roll + min(max(track_p * off_track, -max_roll), max_roll)
        pitch_error = pitch + min(max(altitude_p * too_high, -0.15), 0.15)
        self._trim += pitch_i * pitch_error
        elevator = pitch_p * pitch_error + pitch_d * pitch_rate + self._trim
        return [-roll_p * roll_error - roll_d * roll_rate, elevator, -slip_p * slip]


class Drone(gym.Env[np.ndarray, np.ndarray]):
    """RotorPy's Crazyflie flies to the origin, in a steady wind that is not measured."""

    observation_space, action_space = gym.spaces.Box(-np.inf, np.inf, (13,)), gym.spaces.Box(-5, 5, (3,))

    def __init__(self) -> None:
        from rotorpy.vehicles import crazyflie_params, multirotor

        solver = {"method": "RK23", "first_step": 0.02, "rtol": 0.1, "atol": 0.1}
        self._drone = multirotor.Multirotor(
            crazyflie_params.quad_params, control_abstraction="cmd_acc", integrator_kwargs=solver
        )

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start in a hover, up to 2 m away on each axis."""
        super().reset(seed=seed)
        place, wind = self.np_random.uniform(-2, 2, 3), self.np_random.uniform(-1, 1, 3)
        self._state = {key: np.array(value, float) for key, value in self._drone.initial_state.items()}
        self._state |= {"x": place, "wind": wind}
        return self._observe(), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Ask the attitude loop for an acceleration in m/s², for 20 ms. Distance and speed are costs."""
        self._state = self._drone.step(self._state, {"cmd_acc": action + GRAVITY}, 0.02)
        cost = np.linalg.norm(self._state["x"]) + 0.1 * np.linalg.norm(self._state["v"])
        return self._observe(), -cost, False, False, {}

    def _observe(self) -> np.ndarray:
        return np.concatenate([self._state[key] for key in ("x", "v", "q", "w")], dtype=np.float32)


class Se3:
    """RotorPy's geometric controller, with its authors' gains."""

    def __init__(self) -> None:
        from rotorpy.controllers.quadrotor_control import SE3Control
        from rotorpy.vehicles.crazyflie_params import quad_params

        self._law = SE3Control(quad_params)

    def __call__(self, observation: np.ndarray, info: dict[str, Any]) -> Any:
        """Return the acceleration."""
        seen, rest = observation.astype(float), np.zeros(3)
        state = {"x": seen[:3], "v": seen[3:6], "q": seen[6:10], "w": seen[10:]}
        hover = {"x": rest, "x_dot": rest, "x_ddot": rest, "yaw": 0, "yaw_dot": 0}
        return self._law.update(0, state, hover)["cmd_acc"] - GRAVITY


def land(observation: np.ndarray, info: dict[str, Any]) -> Any:
    """Return the action of the PD controller that comes with gymnasium's LunarLander."""
    from gymnasium.envs.box2d.lunar_lander import heuristic

    env = SimpleNamespace(unwrapped=SimpleNamespace(continuous=True))
    return heuristic(env, observation)  # type: ignore[no-untyped-call]


class RoomPi:
    """The PI controller of the tutorial's room."""

    def __init__(self, gains: tuple[float, ...] = (0.818, 0.0285)) -> None:
        self.gains, self._integral = gains, 0.3

    def __call__(self, observation: np.ndarray, info: dict[str, Any]) -> float:
        """Return the heating power."""
        error = 21 - float(observation[0])
        self._integral = min(max(self._integral + self.gains[1] * error, 0), 1)
        return self.gains[0] * error + self._integral
