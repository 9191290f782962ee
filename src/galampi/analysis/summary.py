"""Numbers of a report: of one run, and of the runs of one job. Owns the layout of summary.json.

Ranks that left the job at a resume count in sums such as env steps, but not in distances, losses and shares of time.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from galampi.analysis import mean_returns, steps_and_times
from galampi.analysis.confidence_intervals import interquartile_mean
from galampi.analysis.consensus_bound import Bound, bound
from galampi.analysis.controller_verdict import summarize_verdict
from galampi.analysis.curves import Along, Curve, curve_over_runs
from galampi.analysis.mean_returns import Episodes, worst_task
from galampi.analysis.steps_and_times import PHASES, Floats, since_start
from galampi.errors import ResultsError
from galampi.job import Job, parse_job
from galampi.job.hide_private import Hider
from galampi.results.best_policy_file import count_evaluation_env_steps
from galampi.results.evaluation import Contender, Evaluation, load_evaluation
from galampi.results.parameter_sketch import ConsensusDistance
from galampi.results.reader import Run, open_run
from galampi.results.schema import HELD_OUT_PREFIX, JOB_FILE_NAME, TASK_PREFIX

SUMMARY_VERSION = 4
"""Version of the layout of summary.json, which docs/report.md describes."""
ENERGY_SCOPE = (
    "Whole nodes: processor packages and their DRAM by RAPL, GPUs by NVML; not disks, network, fans and power "
    "supplies. Other jobs on the same nodes are included."
)
_JOULES_PER_KWH = 3.6e6
_NUM_CURVE_POINTS = 300


class Energy(NamedTuple):
    """Energy of a run, by source."""

    series: list[tuple[str, str, Floats, Floats]]
    """Host, source, job times in s, ascending, and kWh since the start of the job."""
    unread: list[str]
    """Sources that could not be read, with the reasons."""
    covered_s: float | None = None
    """Job time up to which every node of the job was read; None if none was."""


def has_rows(run: Run) -> bool:
    """Return whether the files of a run hold an update."""
    return any(rank.updates.num_rows for rank in run.ranks)


class RunReport:
    """Numbers of one run, computed when first used."""

    def __init__(self, path: Path, hide: Hider | None = None) -> None:
        """Open the run at `path`. All texts of the report pass through `hide`, which its runs share.

        Raises:
            ResultsError: There is no run, it holds no update yet, or a file is damaged.
        """
        self.run = open_run(path)
        self.path, self.hide = path, hide or Hider([self.run.path])
        self.job: Job = parse_job(self.run.job_toml, f"{self.run.path / JOB_FILE_NAME}")
        self.duration_s = steps_and_times.duration_s(self.run)
        if not has_rows(self.run):
            raise ResultsError(f"{path}: holds no update yet; nothing to report")
        self.env_steps = steps_and_times.total(self.run, "env_steps")

    @cached_property
    def episodes(self) -> Episodes:
        """Episodes of all ranks."""
        return mean_returns.episodes(self.run)

    @cached_property
    def rewards(self) -> Episodes:
        """Mean reward of an env step in each update of each rank, in the place of the return of an episode."""
        tables = [rank.updates.read("time_s", "mean_reward") for rank in self.run.all_ranks]
        time_s, rewards = (np.concatenate([table[name] for table in tables]) for name in ("time_s", "mean_reward"))
        order = np.argsort(time_s, kind="stable")
        return Episodes(time_s[order], steps_and_times.total_env_steps(self.run, time_s[order]), rewards[order])

    @cached_property
    def numbers(self) -> dict[str, Episodes]:
        """Numbers of the environment's info, by name."""
        return mean_returns.numbers(self.run)

    @cached_property
    def distance(self) -> ConsensusDistance | str:
        """Distances between the ranks, or the reason they cannot be computed."""
        if self.run.num_ranks == 1:
            return "there is one rank"
        # With allreduce, ranks hold the same parameters after the same update.
        align: Literal["time", "update"] = "update" if self.job.gossip.traits.averages_gradients else "time"
        try:
            distance = self.run.consensus_distance(align, pairs=False)
        except ResultsError as error:
            return self.hide.message(str(error))
        return distance if len(distance.at) else "the ranks have no sketches of the same time"

    @cached_property
    def bound(self) -> Bound | str:
        """Bound on the consensus distance, or the reason it cannot be computed."""
        found = self.distance if isinstance(self.distance, str) else bound(self.run, self.job, self.distance)
        return self.hide.message(found) if isinstance(found, str) else found

    @cached_property
    def energy(self) -> Energy:
        """Energy on all nodes that the job has used, including ranks that have left it."""
        series: list[tuple[str, str, Floats, Floats]] = []
        unread: list[str] = []
        read_until_s: list[float] = []
        for rank in self.run.all_ranks:
            if "energy_unread" not in rank.attributes:
                continue
            newest_host = str(rank.attributes.get("hostname", f"node of rank {rank.rank}"))
            rows = rank.energy.read("time_s", "host", "source", "energy_j")
            hosts = np.where(rows["host"] == "", newest_host, rows["host"])
            # A restart returns to the job time of its checkpoint, and rows written after that time remain.
            time_s = np.minimum.accumulate(rows["time_s"][::-1])[::-1]
            num_before = len(series)
            for host, source in dict.fromkeys(zip(hosts, rows["source"], strict=True)):
                own = (hosts == host) & (rows["source"] == source)
                kwh = since_start(rows["energy_j"][own]) / _JOULES_PER_KWH
                series.append((str(host), str(source), time_s[own], kwh))
            reasons = str(rank.attributes["energy_unread"]).splitlines()
            if rank.rank < self.run.num_ranks and rank.attributes.get("rank_on_node") == 0:
                # A source that ended with an earlier start may have been replaced.
                begin_s = max(rank.restarts["time_s"], default=-1.0)
                ends_s = {source: float(at_s[-1]) for _, source, at_s, _ in series[num_before:]}
                newest_s = max(ends_s.values(), default=None)
                if newest_s is not None:
                    read_until_s.append(newest_s)
                elif not reasons:
                    reasons = ["no reading yet"]
                lost = [source for source, end_s in ends_s.items() if begin_s < end_s < (newest_s or 0.0)]
                reasons += [f"{source}: no reading after {ends_s[source]:.0f} s" for source in lost]
            unread += [f"{newest_host}: {self.hide.message(reason)}" for reason in reasons]
        if not any("energy_unread" in rank.attributes for rank in self.run.all_ranks):
            unread = ["the run was made by a version of galampi that did not record energy"]
        return Energy(series, unread, min(read_until_s, default=None))

    @cached_property
    def phase_shares(self) -> Floats:
        """Share of each phase, and of the rest, in the time of each rank's updates, [N, 6]."""
        shares = np.zeros((self.run.num_ranks, len(PHASES) + 1))
        for rank in self.run.ranks:
            if rank.updates.num_rows:
                rows = rank.updates.read("update", "time_s", *(column for column, _ in PHASES))
                phases_s = np.nan_to_num([rows[column] for column, _ in PHASES])
                took_s = phases_s.sum(axis=0)
                # With thinning, a row stands for several updates.
                gaps_s = np.diff(rows["time_s"]) / np.diff(rows["update"]) - took_s[1:]
                # The median, because a rank may leave the job and come back.
                rest_s = max(0.0, np.median(np.append(gaps_s, [] if len(gaps_s) else 0.0))) * len(took_s)
                shares[rank.rank] = np.append(phases_s.sum(axis=1), rest_s) / (took_s.sum() + rest_s)
        return shares

    @cached_property
    def evaluations(self) -> list[dict[str, Any]]:
        """Scores in the evaluation files beside the run: policy, env steps, date, and returns by choice of actions."""
        return [score for path in sorted(self.run.path.glob("evaluation*.h5")) for score in _scores(path, self.hide)]

    @cached_property
    def comparisons(self) -> dict[str, Evaluation]:
        """Evaluations with baselines by the names of their files, oldest first."""
        found = {}
        for path in self.run.path.glob("evaluation*.h5"):
            with suppress(ResultsError):  # `evaluations` has the reason.
                if (evaluation := load_evaluation(path)).comparison:
                    found[path.name] = replace(evaluation, comparison=[*map(self._hide_name, evaluation.comparison)])
        return dict(sorted(found.items(), key=lambda item: (str(item[1].attributes.get("wall_clock")), item[0])))

    def _hide_name(self, contender: Contender) -> Contender:
        name = self.hide.name(contender.name)
        return replace(contender, name=name, caveat=self.hide.message(contender.caveat.replace(contender.name, name)))

    @cached_property
    def baseline_returns(self) -> dict[str, float]:
        """Newest mean return of each baseline, from whole episodes in the environment of training."""
        returns = {}
        for evaluation in self.comparisons.values():
            limit = evaluation.attributes.get("max_episode_steps", np.inf)
            is_shortened = limit < evaluation.attributes.get("time_limit", np.inf)
            for each in () if "kwargs" in evaluation.attributes else evaluation.comparison:
                if each.is_baseline and each.episodes and not (is_shortened and limit in each.episodes["length"]):
                    returns[each.name] = each.mean_return
        return returns

    @cached_property
    def evaluation_curve(self) -> dict[str, Floats]:
        """Columns of the evaluations during training."""
        table = self.run.ranks[0].evaluations
        of_tasks = [name for name in table if name.startswith((TASK_PREFIX, HELD_OUT_PREFIX))]
        return table.read("job_env_steps", "time_s", "mean_return", "return_std", "num_episodes", *of_tasks)

    def summary(self) -> dict[str, Any]:
        """Return the entry of the run in summary.json; NaN stands for `null`."""
        updates = [rank.updates.read("weight", "message_age_s", "gradient_ratio") for rank in self.run.ranks]
        ages = np.concatenate([rows["message_age_s"] for rows in updates])
        ages = ages[np.isfinite(ages)]
        weights = np.concatenate([rows["weight"] for rows in updates])
        phases = [column.removesuffix("_s") for column, _ in PHASES] + ["rest"]
        curve = {name: values.tolist() for name, values in self.evaluation_curve.items()}
        return {
            "path": self.hide.message(str(self.path)),
            "status": self.run.status,
            "seed": self.job.seed,
            "env_steps": self.env_steps,
            "duration_s": self.duration_s,
            "env_steps_per_s": self.env_steps / self.duration_s if self.duration_s else None,
            "num_updates": sum(steps_and_times.num_updates(rank) for rank in self.run.all_ranks),
            "num_episodes": len(self.episodes.returns),
            "final_return": mean_returns.final_return(self.episodes),
            "last_numbers": {name: each.mean_return for name, each in self.numbers.items()},
            **_by_task(self.episodes.task_returns),
            "last_reward": mean_returns.last_reward(self.run.ranks),
            "num_failures": steps_and_times.count_failures(self.run.all_ranks),
            "effective_step": steps_and_times.effective_step(self.run),
            "gradient_ratio": float(np.mean([rows["gradient_ratio"][-1] for rows in updates if len(rows["weight"])])),
            "messages": {key: steps_and_times.total(self.run, key) for key in ("sent", "received", "skipped")},
            "message_age_s": {
                key: float(np.percentile(ages, percent)) if len(ages) else None
                for key, percent in (("median", 50), ("p95", 95))
            },
            "weight": {"min": float(weights.min()), "max": float(weights.max())},
            "distance": self._distance_summary(),
            "phase_shares": dict(zip(phases, self.phase_shares.mean(axis=0).tolist(), strict=True)),
            "energy": self._energy_summary(),
            **({"evaluations": self.evaluations} if self.evaluations else {}),
            **({"baselines": self.baseline_returns} if self.baseline_returns else {}),
            **({"evaluation_curve": curve} if curve["time_s"] else {}),
            **({"evaluation_env_steps": cost} if (cost := count_evaluation_env_steps(self.run)) else {}),
            **({"verdict": verdict} if (verdict := summarize_verdict(self.run)) else {}),
        }

    def _distance_summary(self) -> dict[str, Any]:
        if isinstance(self.distance, str):
            return {"max": None, "reason": self.distance}
        to_mean = self.distance.to_mean
        summary: dict[str, Any] = {
            "max": float(to_mean.max()),
            "mean": float(to_mean.mean()),
            "last_max": float(to_mean[-1].max()),
            "relative_max": float(self.distance.relative.max()),
            "relative_error": self.distance.relative_error,
            "apart_s": float(np.median(self.distance.apart_s)),
        }
        if isinstance(self.bound, str):
            return {**summary, "bound": None, "reason": self.bound}
        stacked = np.linalg.norm(to_mean[self.bound.moments], axis=1)
        summary["bound"] = {
            "alpha": self.bound.alpha,
            "beta": self.bound.beta,
            "last": float(self.bound.values[-1]),
            "share_of_moments_within": float((stacked <= self.bound.values).mean()),
            "sharp_last": float(self.bound.sharp[-1]),
            "share_of_moments_within_sharp": float((stacked <= self.bound.sharp).mean()),
            "moments": len(stacked),
        }
        return summary

    def _energy_summary(self) -> dict[str, Any]:
        covered_s = self.energy.covered_s
        sources: list[dict[str, Any]] = [
            {"host": host, "source": source, "kwh": float(kwh[-1])} for host, source, _, kwh in self.energy.series
        ]
        kwh = sum(source["kwh"] for source in sources) if sources else None
        steps = 0.0 if covered_s is None else float(steps_and_times.total_env_steps(self.run, np.array([covered_s]))[0])
        return {
            "kwh": kwh,
            "kwh_per_million_env_steps": kwh / steps * 1e6 if kwh is not None and steps else None,
            "covered_s": covered_s,
            "scope": ENERGY_SCOPE,
            "reason": "; ".join(self.energy.unread) or None,
            "sources": sources,
        }


@dataclass(frozen=True, eq=False)
class JobReport:
    """Runs of one job, which differ in the seed alone. `short_label` leaves out a name that all jobs have."""

    label: str
    short_label: str
    runs: list[RunReport]

    def curve(self, along: Along) -> Curve:
        """Return the curve of the recent episodes up to the end of the shortest run."""
        runs, episodes = [run.run for run in self.runs], [run.episodes for run in self.runs]
        return curve_over_runs(runs, episodes, along, _NUM_CURVE_POINTS)

    def summary(self) -> dict[str, Any]:
        """Return the entry of the job in summary.json; NaN stands for `null`."""
        runs = [run.summary() for run in self.runs]
        tasks = {name: _over_runs([run["task_returns"][name] for run in runs]) for name in self.runs[0].run.task_names}
        worst = worst_task({name: each["iqm"] for name, each in tasks.items()})
        per_million = np.array([run["energy"]["kwh_per_million_env_steps"] for run in runs], np.float64)
        return {
            "label": self.label,
            "name": self.runs[0].job.name,
            "num_ranks": self.runs[0].run.num_ranks,
            "seeds": [run.job.seed for run in self.runs],
            "env_steps_per_s": float(np.mean([run["env_steps_per_s"] or 0 for run in runs])),
            "final_return": _over_runs([run["final_return"] for run in runs]),
            **({"task_returns": tasks, "worst_task": worst} if tasks else {}),
            "kwh_per_million_env_steps": float(per_million.mean()),
            "runs": runs,
        }


def _by_task(returns: Mapping[str, float]) -> dict[str, Any]:
    return {"task_returns": returns, "worst_task": worst_task(returns)} if returns else {}


def _over_runs(returns: Sequence[float | None]) -> dict[str, float]:
    """Return the interquartile mean of the returns of some runs, with its interval."""
    iqm, low, high = interquartile_mean(returns)
    return {"iqm": iqm, "low": low, "high": high, "interval": 0.95, "num_runs": len(returns)}


def _scores(path: Path, hide: Hider) -> Iterator[dict[str, Any]]:
    """Yield the scores in an evaluation file, or the reason why it cannot be read."""
    try:
        evaluation = load_evaluation(path)
    except ResultsError as error:
        yield {"file": path.name, "reason": hide.message(str(error))}
        return
    attributes = evaluation.attributes
    policy, num_ranks = str(attributes.get("policy", "unknown")), len(attributes.get("updates", ()))
    for actions, rows in evaluation.episodes.items():
        scores = evaluation.scores(actions)
        returns = rows["return"][rows["task"] < len(scores.task_returns)] if scores.task_returns else rows["return"]
        yield {
            "file": path.name,
            "policy": f"mean of {num_ranks} ranks" if policy == "mean" and num_ranks > 1 else policy,
            **({"kwargs": hide.quoted(str(attributes["kwargs"]))} if "kwargs" in attributes else {}),
            "env_steps": attributes.get("env_steps"),
            "wall_clock": attributes.get("wall_clock"),
            "actions": actions,
            "num_episodes": len(returns),
            **({"num_failed": num_failed} if (num_failed := attributes.get(f"num_failed_{actions}")) else {}),
            "mean": scores.mean_return,
            **_by_task(scores.task_returns),
            **({"held_out_returns": scores.held_out_returns} if scores.held_out_returns else {}),
            "standard_deviation": float(returns.std(ddof=1)) if len(returns) > 1 else None,
        }
