"""Read the energy counters of a node: RAPL (through /sys/class/powercap) and NVML.

Energy is never estimated: a counter that cannot be read is reported with the reason. The caller makes sure that one
process of a node reads.
"""

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from galampi.errors import describe_os_error, import_extra

log = logging.getLogger(__name__)

POWERCAP = Path("/sys/class/powercap")
# RAPL counters wrap after 262 kJ on most processors, a quarter of an hour at 300 W.
_PERIOD_S = 30.0
_MAX_W = {"package": 600.0, "dram": 100.0}
"""Power that a processor package, or its memory, does not exceed for long."""


@dataclass
class _Counter:
    """A hardware counter that rises, and may wrap."""

    name: str
    read: Callable[[], int | str]  # Returns the value in units of `unit_j`, as a number or text.
    unit_j: float
    wraps_at: int | None  # Value after which the counter restarts at 0; None if it never does.
    last: int | None = None  # Value at the last reading. If it is None, the next reading starts the count.
    total: int = 0
    read_s: float = 0.0

    def counted_j(self) -> float:
        """Return the joules since the start; raise OSError if the counter was reset, or may have wrapped twice."""
        value, now_s = int(self.read()), time.monotonic()
        if self.last is None:
            self.last, self.total, self.read_s = value, 0, now_s
        unread_s, max_w = now_s - self.read_s, _MAX_W["dram" if self.name.endswith("dram") else "package"]
        if self.wraps_at is not None and unread_s * max_w > self.wraps_at * self.unit_j:
            raise OSError(f"not read for {unread_s:.0f} s, in which its counter may have wrapped")
        step = value - self.last
        if step < 0:
            if self.wraps_at is None:
                raise OSError("the counter was reset")
            step += self.wraps_at
        self.last, self.total, self.read_s = value, self.total + step, now_s
        return self.total * self.unit_j


class EnergyMeter:
    """The energy counters of one node, counted from the creation of this object.

    Attributes:
        unread: Sources that cannot be read, each with the reason.
    """

    def __init__(self, *, gpus: Sequence[str] | None, powercap: Path = POWERCAP) -> None:
        """Find the counters of the RAPL zones in `powercap`, and of the GPUs with some UUIDs; None reads no GPU."""
        self.unread: list[str] = []
        self._counters = [*self._rapl(powercap), *(self._nvml(gpus) if gpus is not None else [])]
        self.start()

    def start(self) -> None:
        """Count from now on, to leave out the set-up of a job."""
        for counter in self._counters:
            counter.last = None
        self.counted_j()

    @property
    def sources(self) -> tuple[str, ...]:
        """Names of the counters that are read."""
        return tuple(counter.name for counter in self._counters)

    @property
    def due(self) -> bool:
        """Whether the next reading is due."""
        return time.monotonic() >= self._due_s

    def counted_j(self) -> dict[str, float]:
        """Return the energy of each source since the start, in J. A source that fails is not read again."""
        self._due_s = time.monotonic() + _PERIOD_S
        counted = {}
        for counter in list(self._counters):
            try:
                counted[counter.name] = counter.counted_j()
            except Exception as error:  # Errors of NVML have no other base class.
                reason = describe_os_error(error) if isinstance(error, OSError) else error
                self._counters.remove(counter)
                self.unread.append(f"{counter.name}: {reason}")
                if counter.last is not None:
                    log.warning("the energy of %s is no longer counted: %s", counter.name, reason)
        return counted

    def _rapl(self, powercap: Path) -> list[_Counter]:
        """Find processor packages and their dram. The zones psys and intel-rapl-mmio count the packages again."""
        zones = {path.name: path for path in sorted(powercap.glob("intel-rapl:*"))}
        counters = []
        for zone, path in zones.items():
            try:
                name = (path / "name").read_text().strip()
                if name == "dram":
                    name = f"{(zones[zone.rpartition(':')[0]] / 'name').read_text().strip()}/dram"
                elif not name.startswith("package"):
                    continue
                wraps_at = int((path / "max_energy_range_uj").read_text())
            except (OSError, ValueError, KeyError) as error:
                self.unread.append(f"{path}: {error}")
                continue
            counters.append(_Counter(name, (path / "energy_uj").read_text, 1e-6, wraps_at))
        if not zones:
            self.unread.append(f"RAPL: {powercap} has no intel-rapl zones")
        return counters

    def _nvml(self, uuids: Sequence[str]) -> list[_Counter]:
        try:
            nvml = import_extra("pynvml", "energy")
            nvml.nvmlInit()
        except Exception as error:  # Errors of NVML have no other base class.
            self.unread.append(f"NVML: {error}")
            return []

        def read_mj(uuid: str) -> int:
            # Each task of a batch job may see only its own GPU; the others fail at their first reading.
            return int(nvml.nvmlDeviceGetTotalEnergyConsumption(nvml.nvmlDeviceGetHandleByUUID(uuid)))

        return [_Counter(uuid, partial(read_mj, uuid), 1e-3, None) for uuid in uuids]
