"""The container files, read but not built."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CONTAINERS = ROOT / "containers"


def test_images_install_existing_extras() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    (named,) = re.findall(r'"galampi\[(.*)\]"', (CONTAINERS / "install.sh").read_text())
    assert set(named.replace("$mpi", "mpich,openmpi").split(",")) <= set(extras)


@pytest.mark.parametrize("name", ["Containerfile", "galampi.def"])
def test_images_are_built_from_existing_files(name) -> None:
    text = (CONTAINERS / name).read_text()
    copied = re.findall(r"^(?:COPY (.*) \S+| {4}(\S+) /opt/galampi-files/\S+)$", text, re.MULTILINE)
    files = [file for line, single in copied for file in (line or single).split()]
    # The wheel is built first.
    assert {"containers/install.sh", "constraints.txt"} <= {file for file in files if (ROOT / file).is_file()}
    assert {file for file in files if not (ROOT / file).is_file()} <= {"dist", "dist/galampi-*.whl"}
    assert "make wheel" in text


def test_apptainer_copies_files_outside_mounted_folders() -> None:
    """Apptainer mounts some host folders over the image's folders before %post runs."""
    sections = dict(re.findall(r"^%(\w+)\n(.*?)(?=^%|\Z)", (CONTAINERS / "galampi.def").read_text(), re.M | re.S))
    copied = [Path(line.split()[1]) for line in sections["files"].splitlines() if line.strip()]
    mounted = [Path(path) for path in ("/tmp", "/var/tmp", "/root", "/home", "/dev", "/proc", "/sys")]
    assert not [path for path in copied if any(path.is_relative_to(each) for each in mounted)]
    used = {Path(word) for word in re.findall(r"(?<!\S)/\S+", sections["post"])}
    folder = copied[0].parent
    assert {path.parent for path in copied} == {folder}
    assert folder / "install.sh" in used and all(path.is_relative_to(folder) for path in used)
