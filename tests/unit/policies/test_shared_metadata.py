"""Exported policies hold only the texts without which they cannot act."""

from pathlib import Path

import pytest
import torch

import galampi
from galampi.policies.export import export_onnx, export_policy
from galampi.policies.stored_policy import find_policy

pytestmark = pytest.mark.more


def test_exports_hold_no_private_text(store, tmp_path) -> None:
    pytest.importorskip("onnxscript")
    settings = {
        "environment.kwargs": {"render_mode": "rgb_array"},
        "network.kind": "support.networks:Stacked",
        "network.kwargs": {"widths": [4], "more": {"widths": [], "name": "needed", "file": "/secret/weights"}},
    }
    stored = find_policy(store("Pendulum-v1", settings=settings))
    export_policy(stored, tmp_path / "p.safetensors")
    export_onnx(stored, tmp_path / "p.onnx", is_raw=True)
    for name in ("p.safetensors", "p.onnx"):
        content = (tmp_path / name).read_bytes().decode(errors="replace")
        for private in ("rgb_array", "secret", *(str(Path(each.__file__).parent) for each in (galampi, torch))):
            assert private not in content
        assert ("needed" in content) == (name == "p.safetensors")
