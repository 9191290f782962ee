"""Measures whether a simulator is fast, CPU-bound or I/O-bound, to choose the number of workers."""

import resource
import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from galampi.environments.seeding import global_state
from galampi.environments.simulators import Simulators
from galampi.errors import UserError

_SLOW_STEP_S = 1e-3
"""Simulators whose step takes longer run in several processes; a message between processes takes a tenth of it."""
_SLOW_RESET_S = 0.1
"""Simulators whose reset takes longer run in several processes; it equals 100 slow steps, a short episode."""
_NUM_TIMED_STEPS = 5
_THIS_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


class Timing(NamedTuple):
    """Speed of a simulator.

    Attributes:
        is_slow: Whether worker processes would make it faster.
        is_io_bound: Whether it mostly sleeps, so that more workers than cores help.
        longest_s: Duration of its longest call.
        draws_globally: Whether it draws from the global generators, which simulators of one process share.
    """

    is_slow: bool = False
    is_io_bound: bool = False
    longest_s: float = 0.0
    draws_globally: bool = False


def measure(simulators: Simulators, *, warms_up: bool = True) -> Timing:
    """Time a reset and some steps of one simulator or game of this process."""
    generators = global_state()
    # Ignore errors: the job's real simulators report them later, with the right episode and step.
    with suppress(UserError):
        if warms_up:
            simulators.reset()  # The first reset may load files.
        _, reset_s, reset_waited_s = _time_call(simulators.reset)
        steps_s, waited_s, is_reset = [], [], False
        for _ in range(_NUM_TIMED_STEPS):
            actions = simulators.actuation.examples(simulators.num_envs, simulators.masks)
            step, step_s, step_waited_s = _time_call(partial(simulators.step, actions))
            if not is_reset:
                steps_s.append(step_s)
                waited_s.append(step_waited_s)
            is_reset = step.terminated[0] or step.truncated[0]
        is_io_bound = reset_waited_s >= _SLOW_RESET_S or statistics.median(waited_s) >= _SLOW_STEP_S
        is_slow = is_io_bound or reset_s >= _SLOW_RESET_S or min(steps_s) >= _SLOW_STEP_S
        return Timing(is_slow, is_io_bound, max(reset_s, *steps_s), global_state() != generators)
    return Timing()


def _time_call(call: Callable[[], Any]) -> tuple[Any, float, float]:
    """Return the result of a call, its duration, and the seconds it slept (0 if it mostly computed)."""
    num_sleeps = resource.getrusage(_THIS_THREAD).ru_nvcsw
    start_s, start_cpu_s = _unqueued_clock_s(), time.process_time()
    result = call()
    cpu_s, wall_s = time.process_time() - start_cpu_s, _unqueued_clock_s() - start_s
    # A throttled virtual machine or container also loses time, but without a voluntary context switch.
    has_slept = resource.getrusage(_THIS_THREAD).ru_nvcsw > num_sleeps
    return result, wall_s, wall_s - cpu_s if has_slept and wall_s >= 2 * cpu_s else 0.0


def _unqueued_clock_s() -> float:
    """Return a time that excludes this thread's waits in the scheduler's run queue, if the system reports them."""
    try:
        queued_ns = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1])
    except OSError:
        queued_ns = 0
    return time.perf_counter() - queued_ns / 1e9
