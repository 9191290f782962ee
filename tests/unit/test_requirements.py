"""Versions that pyproject.toml allows."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement


def test_oldest_allowed_onnxscript_fits_the_newest_torch() -> None:
    """torch 2.13 imports `onnxscript._framework_apis.torch_2_11`, which onnxscript has since 0.6.0."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    export = {each.name: each.specifier for each in map(Requirement, project["optional-dependencies"]["export"])}
    assert "0.5.7" not in export["onnxscript"]
