"""The names of all files and folders that belong to a run. `schema` defines those of job.h5 and the rank files.

The lock and the job files of `submit` belong to the folder instead: they also serve the next run in it.
"""

from enum import StrEnum

from galampi.results.schema import JOB_FILE_NAME


class Entry(StrEnum):
    """A folder or file in a run folder."""

    CHECKPOINT = "checkpoint"
    NEW_CHECKPOINT = "checkpoint.new"
    KEPT = "kept"
    LOCAL = "local"
    TRANSITIONS = "transitions"
    SIMULATORS = "simulators"
    REPORT = "report"
    EVALUATION = "evaluation.h5"
    FRESH_EPISODES = "fresh-episodes.h5"


PATTERNS = (*Entry, "evaluation-*.h5", "rank-*.h5.damaged", JOB_FILE_NAME)
"""Patterns of all entries beside the rank files. job.h5 is last, so that an interrupted move can be repeated."""
