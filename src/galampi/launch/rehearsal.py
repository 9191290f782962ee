"""A rehearsal on Slurm: interrupt short jobs in different ways, and check that each run resumes.

The jobs are the user's own, apart from their length. All wait and run at the same time.
"""

import subprocess
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from galampi.errors import ResultsError
from galampi.launch.run_state import run_state
from galampi.launch.slurm import ENDED, HELD, WAITING, Notice, QueueError, clean_environment, job_states
from galampi.results import open_run

EVENTS = {
    "limit": "notice of the time limit",
    "preemption": "notice of a preemption",
    "requeue": "scontrol requeue",
    "kill": "a rank is killed",
}
"""Interruption of each job, by the name of its folder."""
LENGTH_MIN = 10
"""Minutes from the start of a job to the notice of its time limit."""
OVERRIDES = {"total_env_steps": str(10**12), "checkpoint.every_updates": "20"}
"""Settings of a job that does not end by itself, and soon has a checkpoint."""

_PERIOD_S = 1.0
_TIMEOUT_S = 90.0
# A rank is a python process with the folder of the run among its arguments.
_KILL_A_RANK = """
for file in $(grep -lzxF -e "$0" /proc/[0-9]*/cmdline 2>/dev/null); do
    process=$(dirname "$file")
    if [[ $(readlink "$process/exe") == *python* ]] && grep -qzx train "$file"; then rank=${process#/proc/}; fi
done
kill -KILL "$rank"
"""


def rehearse(folder: Path, job_ids: Mapping[str, Sequence[str]], notice: Notice) -> bool:
    """Interrupt each run once it trains, and print the outcome; return whether every run resumed.

    Runs in `folder` are named after their events. `job_ids` maps each event to its Slurm jobs: a single job that
    is requeued, or the jobs of a chain.
    """
    all_ids = [job_id for own_ids in job_ids.values() for job_id in own_ids]
    runs = {event: _interrupt_run(event, folder / event, own_ids, notice) for event, own_ids in job_ids.items()}
    resumed = []
    for run in runs.values():
        next(run)
    while runs:
        time.sleep(_PERIOD_S)
        try:
            states = {job_id: state for job_id, _, state in job_states(all_ids)}
        except QueueError:
            continue
        for event in list(runs):
            try:
                # Slurm forgets jobs some time after their end.
                runs[event].send([states.get(job_id, "COMPLETED") for job_id in job_ids[event]])
            except StopIteration as end:
                has_resumed, outcome = end.value
                print(f"  {EVENTS[event]:<24}  {'ok' if has_resumed else 'FAILED':<6}  {outcome}", flush=True)
                resumed.append(has_resumed)
                del runs[event]
    return all(resumed)


def _interrupt_run(
    event: str, out: Path, job_ids: Sequence[str], notice: Notice
) -> Generator[None, list[str], tuple[bool, str]]:
    """Interrupt a run once it trains; return whether it resumed, and a description.

    Each `yield` waits for the next states of its jobs.
    """
    while set(states := (yield)) == {"PENDING"}:
        pass
    started_s = time.monotonic()
    while not _has_checkpoints(out):
        if states[0] in ENDED:
            return False, f"its job ended before it had trained: {states[0]}"
        if time.monotonic() - started_s > LENGTH_MIN * 60:
            return False, f"did not start training within {LENGTH_MIN} minutes"
        states = yield
    if refusal := _interrupt(event, out, job_ids[0], notice):
        return False, f"refused: {refusal}"
    interrupted_s, saved = time.monotonic(), ""
    while True:
        states = yield
        state, elapsed_s = run_state(out), time.monotonic() - interrupted_s
        if state in ("stopped", "partial"):
            saved = saved or f"saved in {elapsed_s:.0f} s"
        outcome = saved or "not saved since its checkpoint"
        if (update := _restart_update(out)) is not None:
            return True, f"{outcome}; resumed from update {update}"
        if elapsed_s > _TIMEOUT_S and any(each in WAITING and each not in HELD for each in states):
            return True, f"{outcome}; waits in the queue to resume"
        if elapsed_s > _TIMEOUT_S or set(states) <= set(ENDED):
            return False, f"{outcome}; did not resume: its run is {state}, its job {states[-1]}"


def _interrupt(event: str, out: Path, job_id: str, notice: Notice) -> str:
    """Interrupt a job; return the reason if Slurm refuses."""
    command = {
        "limit": ["scancel", *(["--batch"] if notice.to_batch else []), f"--signal={notice.signal}", job_id],
        "preemption": ["scancel", "--full", f"--signal={notice.signal}", job_id],
        "requeue": ["scontrol", "requeue", job_id],
        "kill": [
            *("srun", f"--jobid={job_id}", "--overlap", "--nodes=1", "--ntasks=1", "--mpi=none"),
            *("bash", "-c", _KILL_A_RANK, str(out)),
        ],
    }[event]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=clean_environment())
    # After the kill the job may end before srun does, which then fails.
    return "" if done.returncode == 0 or event == "kill" else " ".join(done.stderr.split()) or "without a reason"


def cancel(job_ids: Sequence[str]) -> None:
    """Cancel jobs, and name them if Slurm does not answer. Jobs that have ended are no error."""
    if job_ids and subprocess.call(["scancel", "--quiet", *job_ids]):
        print(f"perhaps still in the queue: {' '.join(job_ids)}; scancel them", flush=True)


def _has_checkpoints(out: Path) -> bool:
    with suppress(ResultsError):
        # The first checkpoint is saved before training begins; the second makes it the previous one.
        return len([*out.glob("checkpoint/previous/rank-*.h5")]) >= open_run(out).num_ranks
    return False


def _restart_update(out: Path) -> int | None:
    try:
        run = open_run(out)
        return int(run.ranks[0].restarts["update"][0]) if int(run.attributes["num_restarts"]) else None
    except ResultsError, IndexError:
        return None
