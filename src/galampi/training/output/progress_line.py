"""Progress of a job on the terminal of rank 0."""

import math
import time
from collections.abc import Mapping

from rich.progress import BarColumn, TaskProgressColumn, TextColumn

from galampi.analysis.mean_returns import describe_tasks
from galampi.analysis.text_format import format_duration
from galampi.job import Job
from galampi.results.schema import EvaluationRow
from galampi.runtime.format_numbers import format_return, format_speed, plural
from galampi.runtime.progress_bars import ProgressDisplay
from galampi.training.checkpoints.start import Start

_LINE_PERIOD_S = 10.0
_MAX_LIVE_CHARACTERS = 40
"""Room for the tasks beside the bar; if they need more, only the worst is shown."""


class Display(ProgressDisplay):
    """Env steps, speed, mean return and remaining time of a job."""

    def __init__(self, job: Job, start: Start) -> None:
        super().__init__(
            TextColumn("{task.completed:,.0f} / {task.total:,.0f} steps"),
            BarColumn(bar_width=None),
            TaskProgressColumn(),
            TextColumn("{task.description}", markup=False),
            live_period_s=0.5,
            line_period_s=_LINE_PERIOD_S,
        )
        self._total = job.total_env_steps
        self._env_steps_before = start.env_steps
        self._started_s = time.monotonic()
        self._ends_s = self._started_s + job.max_time_s - start.time_s if job.max_time_s else math.inf
        self._task = self.bars.add_task("", total=self._total, completed=self._env_steps_before)

    def update(
        self,
        env_steps: int,
        mean_return: float,
        evaluation: EvaluationRow | None = None,
        mean_reward: float = math.nan,
        num_failures: int = 0,
        task_returns: Mapping[str, float] = {},
        ages: Mapping[str, str] = {},
    ) -> None:
        """Show env steps, recent mean return, newest evaluation and failures; the mean reward until episodes end."""
        self.postpone()
        now_s = time.monotonic()
        rate = (env_steps - self._env_steps_before) / max(now_s - self._started_s, 1e-9)
        left_s = min(max(0.0, self._total - env_steps) / max(rate, 1e-9), max(0.0, self._ends_s - now_s))
        left = f"left {format_duration(left_s) if rate else '-'}"
        if not all(map(math.isnan, task_returns.values())):
            tasks = describe_tasks(task_returns, _MAX_LIVE_CHARACTERS if self.is_live else math.inf, ages)
            result = f"return {format_return(mean_return, 1)}: {tasks}"
        elif math.isnan(mean_return):
            result = "no episode yet" if math.isnan(mean_reward) else f"reward {format_return(mean_reward)}"
        else:
            result = f"return {format_return(mean_return, 1)}{ages.get('', '')}"
        if evaluation is not None:
            result += f"  evaluation {format_return(evaluation.mean_return, 1)}"
            result += f" ({evaluation.num_failed} failed)" * (evaluation.num_failed > 0)
        if num_failures:
            result += f"  {plural(num_failures, 'failure')}"
        description = f"{format_speed(rate)}  {result}  {left}"
        self.bars.update(self._task, completed=min(env_steps, self._total), description=description)
        if not self.is_live:
            self.print_line(f"{env_steps:,} / {self._total:,} steps  {env_steps / self._total:.0%}  {description}")
