"""Runs written row by row, for tests of commands that follow a run."""

from pathlib import Path

from galampi.results.job_file import JobFile
from galampi.results.schema import EvaluationRow, UpdateRow
from galampi.results.writer import Position, RankWriter, Restart


def new_run(path: Path, num_ranks: int = 1, job_toml: str = "") -> Path:
    JobFile.create(path, {"job_toml": job_toml}, num_ranks)
    return path


def write_rows(writer: RankWriter, updates, weight: float, start_s: float = 0.0) -> None:
    """Write rows of updates with the same weight, each with an episode, and from the second with an evaluation."""
    for update in updates:
        time_s, env_steps = start_s + update, 80 * update
        own = {"update": update, "env_steps": env_steps, "time_s": time_s, "weight": weight}
        writer.write_update(UpdateRow(**{**dict.fromkeys(UpdateRow.__annotations__, 0), **own}))
        write_episode(writer, update, weight, time_s)
        if update > 1:
            own = {"update": update, "env_steps": env_steps, "time_s": time_s, "mean_return": 10.0}
            writer.write_evaluation(EvaluationRow(**{**dict.fromkeys(EvaluationRow.__annotations__, 0), **own}))
    writer.flush()


def write_episode(writer: RankWriter, update: int, weight: float, time_s: float) -> None:
    writer.write_episode(episodic_return=weight, length=1, env_steps=80 * update, time_s=time_s, simulator=0)


def resumed(run: Path, update: int, rank: int = 0) -> RankWriter:
    """Resume a run from a checkpoint after an update."""
    restart = Restart(update=update, time_s=float(update), reason="test", weights_restarted=True)
    path = run / f"rank-{rank:04}.h5"
    return RankWriter(path, rank=rank, resume_at=Position(update, update, 0), restart=restart)
