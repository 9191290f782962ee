"""Measures all contestants in rounds, prints tables, and writes a file with every sample; `make bench` runs it."""

import argparse
import json
import os
import platform
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import mpi4py
import psutil
from programs import Sample, errors_in_one_line, in_turns
from speed import contestants, figures
from speed.contestants import PPO_PROBLEMS, SAMPLE_FACTORY_SETTINGS, SB3_SETTINGS, SMALL_PROBLEMS
from speed.disturbance import Disturbance

from galampi.analysis.text_format import align_columns
from galampi.cli.options import positive
from galampi.errors import UserError, explain_os_errors
from galampi.launch.slurm import slug
from galampi.learning.networks.choose_device import resolve_precision
from galampi.results.atomic_files import replace_text
from galampi.runtime.launcher import num_cores
from galampi.runtime.machine import processor_facts, processor_name
from galampi.runtime.mpi_start import start_mpi

FORMAT_VERSION = 1
EXCHANGE_SIZES = tuple(1 << power for power in range(10, 27, 2))
"""1 KiB to 64 MiB."""
_EXCHANGE_SECONDS = 1.0
_FLAGS = ("avx2", "avx512f", "avx512_bf16", "amx_bf16")

report = partial(print, flush=True)


def bench(
    *,
    num_rounds: int,
    seconds: float,
    part: str,
    out: Path,
    sb3: Path | None = None,
    sample_factory: Path | None = None,
) -> int:
    """Measure, print the tables, and write the file after each round. Starts its own ranks.

    A contestant that fails or is late is left out of this round and the later ones. Raise UserError if all are.

    Args:
        num_rounds: Number of rounds.
        seconds: Measured time of each contestant in a round, s.
        part: `figures` (training), `ppo` (only its comparisons of PPO), `exchange` or `all`.
        out: Folder of the file.
        sb3: Python with Stable-Baselines3; None leaves that library out.
        sample_factory: Python with Sample Factory; None leaves that library out.

    Returns:
        The exit code.
    """
    contestants.cores()  # Too few cores would fail every contestant.
    precision = resolve_precision("auto", "cpu", convolutions=True)
    facts = _describe_machine()
    path = out / _file_name(facts, part)
    with explain_os_errors(out):
        out.mkdir(parents=True, exist_ok=True)
    if not os.access(out, os.W_OK):
        raise UserError(f"{out}: cannot be written")
    results: dict[str, Any] = {
        "format": "galampi bench",
        "version": FORMAT_VERSION,
        "command": ["python", "benchmarks/bench.py", *sys.argv[1:]],
        "date": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "machine": facts,
        "precision": precision,
    }

    def write() -> None:
        replace_text(path, json.dumps(results, indent=1, allow_nan=False) + "\n")

    flags = " ".join(facts["processor_flags"]) or "none of AVX2, AVX-512, AMX"
    report(f"{facts['processor']} ({flags}), {facts['cores']} cores; {facts['mpi']}; fastest in {precision}")
    left_out: dict[str, str] = {}
    results["left_out"] = left_out
    if part != "exchange":
        measures = {} if part == "ppo" else _measures(seconds, precision, sb3, sample_factory)
        if part == "ppo" or sb3 is not None:
            measures |= _ppo_measures(seconds, sb3)
        results["rounds"] = []
        for number in range(1, num_rounds + 1):
            samples = _measure_round(measures, number, num_rounds, left_out)
            if fastest := samples.get(f"2 ranks, {precision}"):
                samples[figures.TWO] = fastest
            results["rounds"].append(samples)
            wanted = figures.PPO_FIGURES if part == "ppo" else figures.FIGURES
            results["figures"] = figures.summarize(results["rounds"], wanted)
            write()
        _print_figures(results["figures"])
        if phases := {name: each["phases_s"] for name, each in samples.items() if "phases_s" in each}:
            columns = next(iter(phases.values())).keys()
            rows = [(name, *(f"{1e3 * each[key]:.2f}" for key in columns)) for name, each in phases.items()]
            _print_table("An update of a rank: ms, mean over the last round", ("contestant", *columns), rows)
    if part in ("exchange", "all"):
        results["exchange"] = []
        for num_ranks in (2, 3, 4):
            name = f"exchange of {num_ranks} ranks"
            with _leave_out_on_error(name, left_out):
                measured = contestants.exchange(num_ranks, EXCHANGE_SIZES, _EXCHANGE_SECONDS)
                results["exchange"] += [{"num_ranks": num_ranks, **sample} for sample in measured]
                report(name)
            write()
        rows = [
            tuple(f"{1e6 * value:,.1f}" if key.endswith("_s") else f"{value:,}" for key, value in sample.items())
            for sample in results["exchange"]
        ]
        if rows:
            _print_table("Exchange: microseconds, median; bytes of a message", tuple(results["exchange"][0]), rows)
    if not any(results.get("rounds", ())) and not results.get("exchange"):
        raise UserError(f"no contestant was measured; the reasons are in {path}")
    report(f"written: {path}")
    return 0


def _measure_round(
    measures: Mapping[str, Callable[[], Sample]], number: int, num_rounds: int, left_out: dict[str, str]
) -> dict[str, Sample]:
    """Return a sample of each contestant that is not in `left_out`, and the fastest one of each other library."""
    samples: dict[str, Sample] = {}
    for name in in_turns([name for name in measures if name not in left_out], number):
        with _leave_out_on_error(name, left_out):
            sample = samples[name] = measures[name]()
            is_exchange = "step_s" in sample
            speed = f"{1e3 * sample['step_s']:8.2f} ms" if is_exchange else f"{sample['steps_per_s']:8,.0f} steps/s"
            report(f"round {number} of {num_rounds}  {name:<38} {speed}")
    for library in (figures.SB3, figures.PPO_SB3, figures.SAMPLE_FACTORY):
        if own := [sample for name, sample in samples.items() if name.startswith(library)]:
            samples[library] = max(own, key=lambda sample: float(sample["steps_per_s"]))
    return samples


@contextmanager
def _leave_out_on_error(name: str, left_out: dict[str, str]) -> Iterator[None]:
    """Report a contestant that fails or is late, and add it with the reason to `left_out`."""
    try:
        yield
    except UserError as error:
        left_out[name] = str(error)
        report(f"left out: {name}: {error}")


def _describe_machine() -> dict[str, Any]:
    facts = processor_facts()
    return {
        "processor": processor_name(),
        "processor_family_model": f"{facts.get('cpu family', '?')}-{facts.get('model', '?')}",
        "processor_flags": [flag for flag in _FLAGS if flag in facts.get("flags", "").split()],
        "cache": facts.get("cache size", "?"),
        "cores": num_cores(),
        "memory_bytes": psutil.virtual_memory().total,
        "load_average": os.getloadavg()[0],
        "system": platform.platform(),
        "python": platform.python_version(),
        "mpi": _mpi_library(),
        **{name.replace("-", "_"): version(name) for name in ("galampi", "torch", "numpy", "mpi4py", "ale-py")},
    }


def _file_name(machine: dict[str, Any], part: str) -> str:
    library = machine["mpi"].rpartition(" ")[0].replace(" ", "")
    words = f"{machine['processor']} {machine['processor_family_model']} {machine['cores']} cores {library}"
    if part != "all":
        words += f" {part}"
    return f"{slug(words).lower()}.json"


def _mpi_library() -> str:
    # MPI must not be initialised in a process that starts ranks.
    mpi4py.rc.initialize = False
    start_mpi()
    from galampi.runtime.errors_of_ranks import mpi_library_name

    return mpi_library_name()


def _measures(
    seconds: float, precision: str, sb3: Path | None, sample_factory: Path | None
) -> dict[str, Callable[[], Sample]]:
    """Return the measurements of a round by contestant; compared contestants are adjacent."""
    train = partial(contestants.training, seconds=seconds)
    slowed = partial(train, 4, precision=precision, disturbance=Disturbance(slow_rank=3))
    measures: dict[str, Callable[[], Sample]] = {}
    if sample_factory is not None:
        for num_envs in SAMPLE_FACTORY_SETTINGS:
            name = f"{figures.SAMPLE_FACTORY}, 2 x {num_envs}"
            measures[name] = partial(contestants.sample_factory, sample_factory, num_envs, seconds)
    if sb3 is not None:
        for num_envs, subprocesses in SB3_SETTINGS:
            name = f"{figures.SB3}, {num_envs} {'processes' if subprocesses else 'in-process'}"
            measures[name] = partial(contestants.sb3, sb3, num_envs, subprocesses, seconds)
        for problem in SMALL_PROBLEMS:
            measures[problem] = partial(train, 1, environment=problem)
            measures[f"{problem}, {figures.SB3}"] = partial(contestants.sb3_on_one_core, sb3, problem, seconds)
    measures[figures.F32] = partial(train, 2, precision="float32")
    if precision == "bfloat16":
        measures[figures.BF16] = partial(train, 2, precision="bfloat16")
    measures[figures.ONE] = partial(train, 1, precision=precision)
    measures[figures.EMULATORS] = partial(contestants.emulators, seconds)
    measures[figures.SLOWED] = slowed
    measures[figures.SLOWED_ALLREDUCE] = partial(slowed, method="allreduce")
    for name, num_ranks in ((figures.EXCHANGE_2, 2), (figures.EXCHANGE_4, 4)):
        measures[name] = partial(contestants.pong_exchange, num_ranks, _EXCHANGE_SECONDS)
    return measures


def _ppo_measures(seconds: float, sb3: Path | None) -> dict[str, Callable[[], Sample]]:
    # Named as a user's objective, the default one runs under autograd.
    by_autograd = partial(contestants.training, seconds=seconds, preset="ppo", objective="galampi.learning:Objective")
    measures: dict[str, Callable[[], Sample]] = {
        figures.OWN_CARTPOLE: partial(by_autograd, 1, environment="CartPole-v1")
    }
    for problem in PPO_PROBLEMS:
        own, other = figures.ppo_names(problem)
        measures[own] = partial(contestants.training, 1, seconds, environment=problem, preset="ppo")
        if sb3 is not None:
            measures[other] = partial(contestants.sb3_ppo, sb3, problem, seconds)
    measures[figures.OWN_TWO] = partial(by_autograd, 2, preset="auto")
    measures[figures.PPO_TWO] = partial(contestants.training, 2, seconds, preset="auto")
    if sb3 is not None:
        for subprocesses in (False, True):
            name = f"{figures.PPO_SB3}, {'processes' if subprocesses else 'in-process'}"
            measures[name] = partial(contestants.sb3_ppo_on_pong, sb3, subprocesses, seconds)
    return measures


def _print_figures(summaries: list[dict[str, Any]]) -> None:
    rows = []
    for each in summaries:
        if each["value"] is not None:
            value, interval = f"{each['value']:.3g} {each['unit']}", f"{each['least']:.3g}-{each['greatest']:.3g}"
            rows.append((each["name"], value, interval))
    _print_table("Figures: median of the rounds", ("figure", "median", "range"), rows)
    for name in [each["name"] for each in summaries if each["value"] is None]:
        report(f"not measured (left out, or needs --sb3, --sample-factory, or a processor with bfloat16): {name}")


def _print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    report("\n".join([f"\n{title}", *align_columns([columns, *rows])]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    part_help = "measure training (figures), only PPO (ppo), gossip alone (exchange), or everything [all]"
    add("--part", choices=["figures", "ppo", "exchange", "all"], default="all", help=part_help)
    add("--rounds", dest="num_rounds", type=positive, default=5, help="number of measurements of each program [5]")
    add("--seconds", type=positive, default=10, metavar="S", help="duration of each measurement [10]")
    add("--sb3", type=Path, metavar="PYTHON", help="Python interpreter that has Stable-Baselines3")
    add("--sample-factory", type=Path, metavar="PYTHON", help="Python interpreter that has Sample Factory")
    add("--out", type=Path, default=".", metavar="DIR", help="folder of the results file [.]")
    with errors_in_one_line():
        bench(**vars(parser.parse_args()))
