"""Energy counters, with generated powercap files and a replaced NVML."""

import sys
import types
from pathlib import Path

import pytest

from galampi.results.energy import EnergyMeter
from galampi.results.reader import RankFile
from galampi.results.writer import RankWriter

RANGE_UJ = 262_143_328_850


def zone(root: Path, name: str, label: str, energy_uj: int = 0) -> Path:
    """Make one zone of /sys/class/powercap."""
    folder = root / name
    folder.mkdir(parents=True)
    (folder / "name").write_text(label + "\n")
    (folder / "max_energy_range_uj").write_text(f"{RANGE_UJ}\n")
    (folder / "energy_uj").write_text(f"{energy_uj}\n")
    return folder / "energy_uj"


@pytest.fixture
def powercap(tmp_path):
    """Make the powercap zones of a two-package node, including zones that must not be counted."""
    root = tmp_path / "powercap"
    (root / "intel-rapl").mkdir(parents=True)
    zone(root, "intel-rapl:0", "package-0", RANGE_UJ - 2_000_000)
    zone(root, "intel-rapl:0:0", "core")
    zone(root, "intel-rapl:0:1", "dram", 5_000_000)
    zone(root, "intel-rapl:1", "package-1", 7)
    zone(root, "intel-rapl:2", "psys")
    zone(root, "intel-rapl-mmio:0", "package-0")
    return root


def set_all(root: Path, **energies_uj: int) -> None:
    for name, energy_uj in energies_uj.items():
        zone_name = {"package0": "intel-rapl:0", "dram0": "intel-rapl:0:1", "package1": "intel-rapl:1"}[name]
        (root / zone_name / "energy_uj").write_text(f"{energy_uj}\n")


def test_packages_and_dram_are_counted_once(powercap):
    meter = EnergyMeter(gpus=None, powercap=powercap)
    assert meter.unread == []
    assert meter.sources == ("package-0", "package-0/dram", "package-1")
    assert meter.counted_j() == {"package-0": 0, "package-0/dram": 0, "package-1": 0}
    for path in powercap.glob("*/energy_uj"):
        path.write_text(f"{int(path.read_text()) + 1_000_000}\n")
    counted = meter.counted_j()
    assert counted == pytest.approx({"package-0": 1.0, "package-0/dram": 1.0, "package-1": 1.0})


def test_counter_that_may_have_wrapped_twice_is_dropped(powercap, monkeypatch) -> None:
    """262 kJ are seven minutes at a package's 600 W, and three quarters of an hour at a memory's 100 W."""
    now_s = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now_s[0])
    meter = EnergyMeter(gpus=None, powercap=powercap)
    # The set-up of a job may take long, and its energy is not counted.
    now_s[0] += 500
    meter.start()
    assert (meter.unread, len(meter.counted_j())) == ([], 3)
    now_s[0] += 400
    assert len(meter.counted_j()) == 3
    now_s[0] += 500
    assert list(meter.counted_j()) == ["package-0/dram"]
    assert all(reason.endswith("not read for 500 s, in which its counter may have wrapped") for reason in meter.unread)
    now_s[0] += 2700
    assert not meter.counted_j()


def test_energy_continues_when_a_counter_wraps(powercap):
    meter = EnergyMeter(gpus=None, powercap=powercap)
    set_all(powercap, package0=3_000_000, dram0=5_500_000, package1=7)
    # The counter advances 2 J to the end of its range and 3 J after wrapping.
    assert meter.counted_j() == pytest.approx({"package-0": 5.0, "package-0/dram": 0.5, "package-1": 0.0})
    set_all(powercap, package0=RANGE_UJ - 1_000_000)
    meter.counted_j()
    set_all(powercap, package0=1_000_000)
    assert meter.counted_j()["package-0"] == pytest.approx(3 + RANGE_UJ * 1e-6)


def test_unreadable_counter_has_a_reason_and_no_value(powercap):
    (powercap / "intel-rapl:1" / "energy_uj").unlink()
    # A directory: unreadable even for root, who may read every file.
    (powercap / "intel-rapl:0" / "energy_uj").unlink()
    (powercap / "intel-rapl:0" / "energy_uj").mkdir()
    meter = EnergyMeter(gpus=None, powercap=powercap)
    assert meter.counted_j() == {"package-0/dram": 0.0}
    assert [line.split(":")[0] for line in meter.unread] == ["package-0", "package-1"]
    assert meter.unread[0].endswith("intel-rapl:0/energy_uj: Is a directory")
    assert meter.unread[1].endswith("intel-rapl:1/energy_uj: No such file or directory")


def test_counter_that_fails_is_not_read_again(powercap):
    meter = EnergyMeter(gpus=None, powercap=powercap)
    (powercap / "intel-rapl:0:1" / "energy_uj").write_text("what?\n")
    assert "package-0/dram" not in meter.counted_j()
    assert meter.unread[0].startswith("package-0/dram: ")
    set_all(powercap, dram0=9_000_000)
    assert "package-0/dram" not in meter.counted_j()
    assert len(meter.unread) == 1


def test_node_without_counters_has_a_reason(tmp_path):
    meter = EnergyMeter(gpus=None, powercap=tmp_path)
    assert meter.counted_j() == {}
    assert meter.unread == [f"RAPL: {tmp_path} has no intel-rapl zones"]


UUIDS = ("GPU-8932f937-d72c-4106-c12f-20bd9faed9f6", "GPU-8940aaaa-0000-4106-c12f-20bd9faed9f6", "GPU-b1")


class FakeNvml(types.ModuleType):
    """Three GPUs, of which the second has no counter."""

    class NVMLError(Exception):
        pass

    def __init__(self) -> None:
        super().__init__("pynvml")
        self.energy_mj = 40_000

    def nvmlInit(self):  # noqa: N802
        pass

    def nvmlDeviceGetHandleByUUID(self, uuid):  # noqa: N802
        if uuid not in UUIDS:
            raise self.NVMLError("Not Found")
        return UUIDS.index(uuid)

    def nvmlDeviceGetTotalEnergyConsumption(self, handle):  # noqa: N802
        if handle == 1:
            raise self.NVMLError("Not Supported")
        return self.energy_mj


@pytest.fixture
def nvml(monkeypatch):
    module = FakeNvml()
    monkeypatch.setitem(sys.modules, "pynvml", module)
    return module


def test_gpu_counter_that_goes_back_is_dropped(tmp_path, nvml):
    meter = EnergyMeter(gpus=UUIDS, powercap=tmp_path)
    assert meter.unread[1:] == [f"{UUIDS[1]}: Not Supported"]
    nvml.energy_mj += 1500
    assert meter.counted_j() == {UUIDS[0]: 1.5, UUIDS[2]: 1.5}
    # The GPU counter does not wrap: a smaller value means that the driver was reloaded.
    nvml.energy_mj = 10
    assert meter.counted_j() == {}
    assert meter.unread[-1] == f"{UUIDS[2]}: the counter was reset"


def test_gpu_that_nvml_does_not_find_is_reported(tmp_path, nvml):
    assert EnergyMeter(gpus=["GPU-0123"], powercap=tmp_path).unread[1:] == ["GPU-0123: Not Found"]


def test_missing_nvml_package_is_reported(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pynvml", None)
    meter = EnergyMeter(gpus=UUIDS, powercap=tmp_path)
    assert meter.unread[1] == "NVML: pynvml is not installed: pip install '.[energy]' in galampi's checkout"


def test_readings_reach_the_file(tmp_path):
    with RankWriter(tmp_path / "rank-0000.h5", rank=0) as writer:
        writer.write_energy(30.0, "node-1", {"package-0": 1.5, "GPU-é": 2.0})
        writer.write_energy(60.0, "node-ü", {"package-0": 3.0})
    energy = RankFile(tmp_path / "rank-0000.h5", 0).energy.read()
    assert energy["reading"].tolist() == [1, 2, 3]
    assert energy["time_s"].tolist() == [30.0, 30.0, 60.0]
    assert energy["source"].tolist() == ["package-0", "GPU-?", "package-0"]
    assert energy["host"].tolist() == ["node-1", "node-1", "node-?"]
    assert energy["energy_j"].tolist() == [1.5, 2.0, 3.0]
