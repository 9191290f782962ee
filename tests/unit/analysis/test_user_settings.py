"""A user's settings for other work do not affect galampi's analysis."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.runs import make_run

pytestmark = pytest.mark.more

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")

MATPLOTLIBRC = """
text.usetex: True
axes.formatter.use_locale: True
figure.facecolor: black
font.family: monospace
legend.loc: center
lines.marker: x
path.sketch: 1, 100, 2
savefig.bbox: tight
savefig.dpi: 20
"""
NOTEBOOK = """
import sys, warnings
import numpy, pandas, xarray
numpy.seterr(all="raise")
numpy.set_printoptions(precision=1, legacy="1.13")
pandas.set_option("display.precision", 1)
xarray.set_options(keep_attrs=False, arithmetic_join="exact")
warnings.simplefilter("error")
import galampi
runs = [galampi.open_run(path) for path in sys.argv[1:]]
print(galampi.curve(runs).iqm[-1], *galampi.final_return(runs))
for run in runs:
    run.consensus_distance()
    run.to_pandas("sketches"), run.to_xarray("episodes")
"""


def report(run, out, **environment: str) -> dict[str, bytes]:
    """Make a report with the given environment variables and return its files."""
    command = [sys.executable, "-m", "galampi", "report", run, "--out", out]
    ended = subprocess.run(command, env={**os.environ, **environment}, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    return {path.name: path.read_bytes() for path in out.rglob("*.*")}


@pytest.mark.slow
def test_environment_variables_and_matplotlibrc_do_not_change_a_report(tmp_path) -> None:
    run = make_run(tmp_path / "run", num_updates=60)
    (tmp_path / "matplotlibrc").write_text(MATPLOTLIBRC)
    expected = report(run, tmp_path / "expected")
    assert {Path(name).suffix for name in expected} == {".html", ".json", ".png", ".svg"}
    found = report(
        run,
        tmp_path / "found",
        MPLBACKEND="module://matplotlib_inline.backend_inline",
        MATPLOTLIBRC=str(tmp_path / "matplotlibrc"),
        PYTHONWARNINGS="error",
        HDF5_USE_FILE_LOCKING="TRUE",
        LC_ALL="C",
    )
    assert [name for name in expected if found.get(name) != expected[name]] == []


@pytest.mark.parametrize("command", [pytest.param("report", marks=pytest.mark.slow), "watch"])
def test_a_diverged_run_is_shown_where_warnings_are_errors(tmp_path, command) -> None:
    with np.errstate(all="ignore"):
        run = make_run(tmp_path / "run", num_updates=60, slope=float("inf"), spread=float("inf"))
    ended = subprocess.run(
        [sys.executable, "-m", "galampi", command, run],
        env={**os.environ, "PYTHONWARNINGS": "error"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ended.returncode, ended.stderr) == (0, "")


def test_options_of_a_notebook_do_not_reach_curves_and_tables(tmp_path) -> None:
    pytest.importorskip("xarray", reason="not installed; `pip install galampi[notebook]` brings it")
    # The squares and sums of these returns overflow.
    runs = [
        make_run(tmp_path / str(seed), num_updates=60, settings={"seed": str(seed)}, slope=slope)
        for seed, slope in enumerate((1.0, 1e-310, 1e306), 1)
    ]
    ended = subprocess.run([sys.executable, "-c", NOTEBOOK, *runs], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
