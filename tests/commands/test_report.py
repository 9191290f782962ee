"""Reports of trained runs, and their page in a browser."""

import json
import signal
import subprocess
import sys

import numpy as np
import pytest
from support.browser import BINARY, Browser
from support.commands import wait_for
from support.limits import DEADLOCK_S

from galampi.analysis.summary import RunReport
from galampi.job import dump_job, parse_job
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint
from galampi.results.job_file import JobFile
from galampi.results.schema import UPDATES, UpdateRow
from galampi.results.writer import RankWriter

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")
NO_BROWSER = "chromium is not installed"


@pytest.fixture(scope="module")
def three_seeds(tmp_path_factory):
    """Train three seeds of one job on two ranks; write one report of all seeds and one of the first seed."""
    folder = tmp_path_factory.mktemp("seeds")
    runs = [folder / str(seed) for seed in (1, 2, 3)]
    job = ["ppo", "--environment.id", "CartPole-v1", "--name", "cart <b>&", "--total_env_steps", "40000", "--quiet"]
    # A sketch after every update, so that their number does not depend on the machine's speed.
    job += ["--environment.num_envs", "4", "--record.sketch_every_s", "1e-4"]
    for seed, out in enumerate(runs, 1):
        command = [sys.executable, "-m", "galampi", "train", *job, "--seed", str(seed), "--out", out]
        subprocess.run(["mpirun", "-n", "2", *command], check=True, timeout=DEADLOCK_S)
    for runs_of_report, out in ((runs, folder / "all"), (runs[:1], folder / "one")):
        command = [sys.executable, "-m", "galampi", "report", *runs_of_report, "--out", out]
        done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=DEADLOCK_S)
        assert done.stderr == ""
        assert str(out / "index.html") in done.stdout
    return folder


@pytest.mark.slow
def test_summary_of_two_ranks(three_seeds):
    summary = json.loads((three_seeds / "one" / "summary.json").read_text())
    (job,) = summary["jobs"]
    (run,) = job["runs"]
    files = open_run(three_seeds / "1")
    assert job["num_ranks"] == 2
    assert run["env_steps"] == sum(int(rank.updates["env_steps"][-1]) for rank in files.ranks)
    assert run["messages"]["sent"] == sum(int(rank.updates["sent"][-1]) for rank in files.ranks) > 0
    returns = np.concatenate([rank.episodes["return"] for rank in files.ranks])
    times = np.concatenate([rank.episodes["time_s"] for rank in files.ranks])
    at = sum(np.interp(times, rank.updates["time_s"], rank.updates["env_steps"]) for rank in files.ranks)
    num_recent = np.clip(np.sum(at >= 0.95 * at.max()), 10, 100)
    assert run["final_return"] == pytest.approx(returns[np.argsort(times, kind="stable")][-num_recent:].mean())
    assert 0 < run["distance"]["relative_max"] < 0.5
    bound = run["distance"]["bound"]
    assert bound["moments"] > 20
    assert bound["share_of_moments_within"] == 1
    # The sharp bound is so tight that the error of the sketches may exceed its margin.
    assert bound["share_of_moments_within_sharp"] >= 0.99
    assert run["phase_shares"]["rest"] < 0.2
    energy = run["energy"]
    assert (energy["kwh"] is None) == (not energy["sources"])
    assert energy["kwh"] is not None or energy["reason"]
    # The counter of the only edge equals the rank's total at the same update.
    for rank in files.ranks:
        assert rank.edges["hop"].tolist() == [1] * rank.sketches.num_rows
        assert rank.edges["sent"][-1] == rank.updates["sent"][rank.edges["update"][-1] - 1]


@pytest.mark.slow
def test_sharp_consensus_bound_is_close(galampi, small_job, tmp_path):
    """Only A2C records the norm of every step; PPO's count with the largest of their update."""
    assert galampi("train", small_job, "--out", tmp_path / "run", "--total_env_steps", 40000).finish()[0] == 0
    report = RunReport(tmp_path / "run")
    stacked = np.linalg.norm(report.distance.to_mean[report.bound.moments], axis=1)
    # Check only the maximum: how often the distance nears the bound depends on delays, and so on the machine's load.
    assert (stacked / report.bound.sharp).max() > 0.7


@pytest.mark.parametrize(("ranks", "method"), [(3, "push-sum"), (3, "gala")])
@pytest.mark.slow
def test_consensus_bound_holds_for_other_exchanges(galampi, small_job, tmp_path, ranks, method):
    out = tmp_path / "run"
    settings = ("--total_env_steps", 20000, "--gossip.method", method, "--record.sketch_size", 4096)
    command = galampi("train", small_job, "--out", out, *settings, ranks=ranks)
    assert command.finish()[0] == 0
    bound = RunReport(out).summary()["distance"]["bound"]
    assert bound["share_of_moments_within"] == 1
    # Sketches of 4096 values are off by 1 %, and the distance may be as near to the sharp bound.
    assert bound["share_of_moments_within_sharp"] >= 0.95


@pytest.mark.slow
def test_summary_of_three_seeds(three_seeds):
    summary = json.loads((three_seeds / "all" / "summary.json").read_text())
    (job,) = summary["jobs"]
    assert job["seeds"] == [1, 2, 3]
    finals = [run["final_return"] for run in job["runs"]]
    final = job["final_return"]
    assert final["iqm"] == pytest.approx(np.mean(finals))
    half_width = 4.3027 * np.std(finals, ddof=1) / 3**0.5  # Student's t for three runs.
    assert (final["iqm"] - final["low"], final["high"] - final["iqm"]) == pytest.approx([half_width] * 2, rel=1e-4)


@pytest.mark.slow
def test_report_refuses_runs_of_different_environments(three_seeds, galampi, small_job, tmp_path):
    other = "--environment.id", "Acrobot-v1", "--total_env_steps", 500
    code, _, errors = galampi("train", small_job, "--out", tmp_path / "run", *other, ranks=None).finish()
    assert code == 0, errors
    code, _, errors = galampi("report", three_seeds / "1", tmp_path / "run", ranks=None).finish()
    assert code == 2
    assert errors.count("\n") == 1
    assert "environment.id is CartPole-v1 in" in errors


@pytest.mark.slow
def test_sketch_distances_match_checkpoints(galampi, small_job, tmp_path):
    out = tmp_path / "run"
    command = galampi(
        *("train", small_job, "--out", out, "--total_env_steps", 10**9, "--network.hidden_sizes", "[128, 128]"),
        *("--checkpoint.every_updates", 100, "--record.sketch_every_s", 1e-4, "--record.sketch_size", 1024),
        ranks=3,
    )
    paths = [out / "checkpoint" / f"rank-{rank:04d}.h5" for rank in range(3)]
    wait_for(lambda: all(path.exists() and load_checkpoint(path)["counters"]["update"] > 300 for path in paths))
    command.kill()
    run = open_run(out)
    exact, sketched = [], []
    for path, rank in zip(paths, run.ranks, strict=True):
        state = load_checkpoint(path)
        # Sketches leave out the statistics after the parameters.
        exact.append(state["learner"]["z"][: run.attributes["num_parameters"]].astype(np.float64))
        (row,) = np.flatnonzero(rank.sketches["update"] == state["counters"]["update"])
        sketched.append(rank.sketches["value"][row].astype(np.float64))
    relative_error = 1 / np.sqrt(2 * 1024)
    for i, j in ((0, 1), (0, 2), (1, 2)):
        distance = np.linalg.norm(exact[i] - exact[j])
        assert np.linalg.norm(sketched[i] - sketched[j]) == pytest.approx(distance, rel=4 * relative_error)
    to_mean = np.linalg.norm(exact - np.mean(exact, axis=0), axis=1)
    estimate = np.linalg.norm(sketched - np.mean(sketched, axis=0), axis=1)
    np.testing.assert_allclose(estimate, to_mean, rtol=4 * relative_error)


@pytest.mark.skipif(BINARY is None, reason=NO_BROWSER)
@pytest.mark.parametrize(("width", "dark"), [(1280, False), (390, True)])
@pytest.mark.slow
def test_report_page_renders_in_a_browser(three_seeds, tmp_path, width, dark):
    page = three_seeds / "one" / "index.html"
    with Browser() as browser:
        browser.open(page, width=width, dark=dark)
        assert browser.complaints == []
        assert [url for url in browser.requests if not url.startswith("data:")] == [page.as_uri()]
        num_figures = len(list(page.parent.glob("figures/*.svg")))
        assert browser.evaluate("document.querySelectorAll('figure > img').length") == num_figures > 10
        # Every picture is drawn with a size, and fits in the page.
        sizes = browser.evaluate(
            "[...document.querySelectorAll('figure > img')].map(each => [each.getBoundingClientRect().width,"
            " each.getBoundingClientRect().height])"
        )
        assert min(size[0] for size in sizes) > 300
        assert min(size[1] for size in sizes) > 150
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
        assert browser.evaluate("[...document.images].every(each => each.complete && each.naturalWidth > 0)")
        # HTML in the job's name is escaped.
        assert browser.evaluate("document.querySelector('h1').textContent") == "cart <b>&"
        background_color = browser.evaluate("getComputedStyle(document.body).backgroundColor")
        text_color = browser.evaluate("getComputedStyle(document.body).color")
        assert (background_color == "rgb(255, 255, 255)") != dark
        assert background_color != text_color
        browser.screenshot(tmp_path / "page.png")
        assert (tmp_path / "page.png").stat().st_size > 50_000


@pytest.mark.parametrize(
    ("arguments", "may_load", "expected_text"),
    [
        (["watch", "RUN"], set(), "finished"),
        (["report", "RUN"], {"matplotlib"}, "index.html"),
    ],
)
def test_login_node_commands_load_neither_torch_nor_mpi(arguments, may_load, expected_text, tmp_path):
    JobFile.create(tmp_path, {"job_toml": dump_job(parse_job("", "test"))}, 1)
    JobFile.set_status(tmp_path, "finished")
    with RankWriter(tmp_path / "rank-0000.h5", rank=0) as writer:
        for update in range(1, 30):
            writer.write_update(UpdateRow(**{column.name: update for column in UPDATES}))
            writer.write_episode(episodic_return=1.0, length=9, env_steps=update, time_s=float(update), simulator=0)
    command = [str(tmp_path) if word == "RUN" else word for word in arguments]
    code = (
        "import runpy, sys\n"
        f"sys.argv = ['galampi', *{command!r}]\n"
        "try:\n    runpy.run_module('galampi', run_name='__main__')\n"
        "except SystemExit as end:\n    assert not end.code, end.code\n"
        "heavy = {'torch', 'mpi4py', 'gymnasium', 'ale_py', 'matplotlib', 'scipy', 'pandas'} & set(sys.modules)\n"
        f"assert heavy == {may_load!r}, heavy\n"
    )
    ended = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert expected_text in ended.stdout


@pytest.mark.slow
def test_report_of_a_running_job(galampi, small_job, tmp_path):
    out = tmp_path / "run"
    command = galampi("train", small_job, "--out", out, "--total_env_steps", 10**9)
    wait_for(lambda: (out / "rank-0001.h5").exists() and open_run(out).ranks[1].updates.num_rows > 100)
    code, _, errors = galampi("report", out, ranks=None).finish()
    assert code == 0, errors
    summary = json.loads((out / "report" / "summary.json").read_text())
    assert summary["jobs"][0]["runs"][0]["status"] == "running"
    for process in command.ranks():
        process.send_signal(signal.SIGTERM)
    assert command.finish()[0] == 3
