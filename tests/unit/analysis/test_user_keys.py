"""Keys of a user stay apart where a destination allows fewer characters."""

import posixpath
import re

import numpy as np
import pytest
from support.runs import make_run

from galampi.analysis.mean_returns import Episodes
from galampi.analysis.mirror.mlflow import metric_key
from galampi.analysis.summary import JobReport, RunReport

KEYS = ["cost/total", "cost_total", "Cost total", "cost(total", "cost-total-2", "a//b", "a/", "../../b", "x" * 300]


def test_each_key_gets_its_own_figure(tmp_path):
    pytest.importorskip("matplotlib")
    from galampi.analysis.report_page import make_figures

    run = RunReport(make_run(tmp_path, num_updates=12))
    vars(run)["numbers"] = dict.fromkeys(KEYS, Episodes(*[np.arange(12.0)] * 3))
    figures = make_figures([JobReport("made", "made", [run])])[0]
    # Some file systems ignore the case of names.
    names = {figure.name.lower() for figure in figures if figure.name.startswith("info-")}
    assert len(names) == len(KEYS) and max(map(len, names)) < 250


def test_each_key_gets_its_own_valid_metric_in_mlflow():
    keys = [metric_key(f"episodes/{key}") for key in KEYS]
    assert len(set(keys)) == len(KEYS) and keys[:2] == ["episodes/cost/total", "episodes/cost_total"]
    assert all(re.fullmatch(r"episodes/[\w\-. :/]{1,241}", key) and posixpath.normpath(key) == key for key in keys)
