"""Every table and column of a run's files, with type, unit and meaning.

Writer and reader follow these definitions. Removing, renaming or redefining anything needs a new `SCHEMA_VERSION`;
new tables and columns do not.

After a resume, rows beyond the checkpoint are gone, except those of /energy and /failures, and those whose env steps an
off-policy learner has stored. With `record.every_updates` above 1, /messages is empty. An objective that records
policy_loss, value_loss, entropy, approx_kl or clip_fraction sets the standard column.
"""

import math
import re
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Annotated, NamedTuple, get_type_hints

SCHEMA_VERSION = 1
"""Version of the layout, in the root of every file. It grows only when old readers would misread new files."""

JOB_FORMAT = "galampi job"
RANK_FORMAT = "galampi rank"
TRANSITIONS_FORMAT = "galampi transitions"
CHECKPOINT_FORMAT = "galampi checkpoint"

NUM_ROWS = "num_rows"
"""Scalar int64 in every table: the rows that are committed. Columns have more only while a commit is written."""
CHECKSUMS = "checksums"
"""Group with a dataset for each table, which holds a checksum of each row. A closed file of a rank has none."""

_ESCAPED = "(25)*(2F|00)"
"""Text after a `%` that would read as an escaped character. Any other `%` stands for itself."""


def column_name(dataset: str) -> str:
    """Return the name of the column that a dataset holds."""
    return re.sub(f"%25(?={_ESCAPED})", "%", dataset.replace("%2F", "/").replace("%00", "\0"))


@dataclass(frozen=True)
class Column:
    """One dataset of a table; its first dimension is the row."""

    name: str
    dtype: str
    """`int64`, `uint8`, `float64`, `float32`, `string` (variable-length UTF-8) or as `S64` (64 bytes of ASCII)."""
    units: str
    """`1` where the value has no unit."""
    description: str
    per_component: bool = False
    """Whether a row is a vector along the `component` dimension, not one number."""

    @property
    def dataset(self) -> str:
        """Name of the dataset, which cannot hold `/` or NUL; `column_name` is the inverse."""
        return re.sub(f"%(?={_ESCAPED})", "%25", self.name).replace("/", "%2F").replace("\0", "%00")

    @property
    def is_text(self) -> bool:
        """Whether the values are text."""
        return self.dtype == "string" or self.dtype.startswith("S")

    @property
    def missing(self) -> str | float:
        """Value of a row that was never written."""
        return "" if self.is_text else {"int64": -1, "uint8": 255}.get(self.dtype, math.nan)


@dataclass(frozen=True)
class TableSchema:
    """One group of a rank file: columns of one length, the first of them the dimension scale of the rows."""

    name: str
    description: str
    columns: tuple[Column, ...]
    chunk_rows: int
    """Minimum number of rows in a chunk of the file: about as many as come between two flushes."""

    def __iter__(self) -> Iterator[Column]:
        return iter(self.columns)

    @property
    def scale(self) -> str:
        """Name of the column that is the dimension scale, and so of the dimension."""
        return self.columns[0].name

    @property
    def num_checked_rows(self) -> int:
        """Number of last rows whose checksums a reader compares. The writer keeps all earlier ones on the disk."""
        return 4 * self.chunk_rows


def make_table(name: str, description: str, *columns: Column, chunk_rows: int = 256) -> TableSchema:
    """Return the definition of a table."""
    return TableSchema(name, description, columns, chunk_rows)


_TIME = "time since the start barrier of the job, without the time between a stop and its resume"


class UpdateRow(NamedTuple):
    """Record of one update: the columns of `UPDATES`, each with its unit and meaning."""

    update: Annotated[int, "1", "number of the update on this rank, from 1"]
    env_steps: Annotated[int, "env step", "env steps this rank has taken so far"]
    time_s: Annotated[float, "s", _TIME]
    policy_loss: Annotated[float, "1", "policy loss of this update; NaN without an env step"]
    value_loss: Annotated[float, "1", "value loss (replay: of the critics) before its coefficient; NaN without a step"]
    entropy: Annotated[float, "nat", "mean entropy of the policy over the rollout; NaN without an env step"]
    grad_norm: Annotated[float, "1", "Euclidean norm of the gradient before clipping"]
    step_norm: Annotated[float, "1", "Euclidean norm of the largest optimizer step of this update"]
    learning_rate: Annotated[float, "1", "learning rate this update used, before its scale"]
    step_scale: Annotated[float, "1", "factor on the learning rate that makes up for push-sum's uneven weights"]
    step_weight: Annotated[float, "1", "push-sum weight w at the last optimizer step of this update"]
    weight: Annotated[float, "1", "push-sum weight w after this update's gossip"]
    moved: Annotated[
        float,
        "1",
        "sum of step_scale since the last (re)start, per optimizer step of an update, averaged by gossip like a "
        "parameter; divided by the ranks' mean number of updates since then, it is the effective step",
    ]
    sent: Annotated[int, "message", "messages this rank has sent so far"]
    received: Annotated[int, "message", "messages this rank has averaged so far"]
    skipped: Annotated[int, "message", "sends skipped so far: the last message was unread, or the weight at its floor"]
    message_age_s: Annotated[float, "s", "mean age of the messages averaged in this update; NaN if there were none"]
    env_s: Annotated[float, "s", "time this update spent waiting for the simulators"]
    act_s: Annotated[float, "s", "time this update spent choosing actions"]
    learn_s: Annotated[float, "s", "time this update spent on gradient and optimizer step"]
    gossip_s: Annotated[float, "s", "time this update spent sending and averaging messages"]
    record_s: Annotated[float, "s", "time this rank spent on results and checkpoints before this update"]
    clipped_actions: Annotated[
        float, "1", "fraction of continuous action components outside the bounds of the space; NaN if none exist"
    ] = math.nan
    gradient_ratio: Annotated[
        float, "1", "estimated norm of the ranks' mean gradient over that of this rank's own; 1 without gossip"
    ] = 1.0
    approx_kl: Annotated[
        float, "nat", "mean KL divergence from the policy that acted to the policy at PPO's steps; NaN for A2C"
    ] = math.nan
    clip_fraction: Annotated[
        float, "1", "share of the rows of PPO's steps whose probability ratio lay beyond the clip range; NaN for A2C"
    ] = math.nan
    explained_variance: Annotated[
        float,
        "1",
        "1 - Var(return - value) / Var(return) over the rollout, at least -1; NaN if its returns do not vary",
    ] = math.nan
    cpu_s: Annotated[float, "s", "processor time of this rank's process since the last (re)start barrier"] = math.nan
    mean_reward: Annotated[float, "1", "mean raw reward of the rollout's env steps; NaN without any"] = math.nan
    num_terminated: Annotated[int, "1", "number of the episodes that terminated in this update's rollout"] = -1
    noise_share: Annotated[
        float, "1", "variance of the policy's normal distribution over the mean square of its actions; else NaN"
    ] = math.nan
    buffer_transitions: Annotated[int, "1", "transitions in this rank's replay buffer; -1 for A2C and PPO"] = -1
    replayed_minibatches: Annotated[
        int, "1", "minibatches this rank has learnt from its buffer since the last (re)start; -1 for A2C and PPO"
    ] = -1
    sent_bytes: Annotated[
        int,
        "byte",
        "bytes this rank has sent so far: messages as compressed, with their transitions and without headers; "
        "2 (n - 1) / n times the size of an array that all n ranks average, as in a ring allreduce",
    ] = -1


def _columns_of(row: type) -> Iterator[Column]:
    """Yield a column for each annotated field of a row."""
    for name, hint in get_type_hints(row, include_extras=True).items():
        yield Column(name, {int: "int64", float: "float64"}[hint.__origin__], *hint.__metadata__)


UPDATES = make_table(
    "updates",
    "one row for each update (rollout) of this rank, or for each `thinning`-th one",
    *_columns_of(UpdateRow),
)

EPISODES = make_table(
    "episodes",
    "one row for each finished episode of this rank's simulators",
    Column("episode", "int64", "1", "number of the episode on this rank, from 1, in the order they ended"),
    Column("return", "float64", "1", "episodic return: sum of the raw, unclipped rewards; in Atari of all lives"),
    Column("length", "int64", "env step", "length of the episode"),
    Column("env_steps", "int64", "env step", "env steps this rank had taken when the episode ended"),
    Column("time_s", "float64", "s", _TIME),
    Column("simulator", "int64", "1", "index of the simulator on this rank, from 0"),
)

TASK_NAMES = "task_names"
"""Root attribute with the name of each task, in `job.h5` and the rank files of a job with tasks."""
TASK = Column("task", "int64", "1", f"task of the episode: an index into the attribute {TASK_NAMES}")
"""Further column of `episodes` in a job with tasks. In other jobs, the name is free for a number of the info."""

MAX_NUMBERS = 64
"""Maximum number of columns that the user's code adds to a table."""
NUMBERS = {
    "episodes": "value from the info of the episode's last step",
    "updates": "term of your objective, mean",
    "evaluations": "mean episodic return of one task",
}
"""The tables to which the user's job adds columns, and the meaning of these."""
TERM_PREFIX = "objective."
"""Start of the name of a column that an objective adds."""
METHOD_PREFIX = "method."
"""Start of the name of a column that a `gossip.method` adds."""
TASK_PREFIX, HELD_OUT_PREFIX = "task.", "held_out."
"""Start of the name of a column of `evaluations`; the name of a task, or of a held-out task, follows."""


def episodes_schema(attributes: Container[str]) -> TableSchema:
    """Return the table `episodes` of a file with these root attributes, without the numbers of the info."""
    return replace(EPISODES, columns=(*EPISODES.columns, TASK)) if TASK_NAMES in attributes else EPISODES


def with_numbers(schema: TableSchema, names: Iterable[str]) -> TableSchema:
    """Return a table of `NUMBERS` with further columns."""
    columns = (Column(name, "float64", "1", NUMBERS[schema.name]) for name in names)
    return replace(schema, columns=(*schema.columns, *columns))


SKETCH = make_table(
    "sketch",
    "count-sketches of the de-biased parameters z; the same hash on every rank",
    Column("update", "int64", "1", "number of the update on this rank after which z was sketched"),
    Column("time_s", "float64", "s", _TIME),
    Column("value", "float32", "1", "count-sketch of z", per_component=True),
    chunk_rows=16,
)

EDGES = make_table(
    "edges",
    "one row for each hop of the rank's edges at each moment that was sketched; counts since the last (re)start",
    Column("entry", "int64", "1", "number of the row, from 1"),
    Column("update", "int64", "1", "number of the update on this rank"),
    Column("time_s", "float64", "s", _TIME),
    Column("hop", "int64", "1", "h: sent to rank + h, received from rank - h, modulo the number of ranks"),
    Column("sent", "int64", "message", "messages sent along the hop since the last (re)start"),
    Column("received", "int64", "message", "messages averaged from the hop since the last (re)start"),
    Column("skipped", "int64", "message", "sends along the hop skipped since the last (re)start"),
)

MESSAGES = make_table(
    "messages",
    "one row for each message that this rank has averaged in an update; empty unless every update is recorded",
    Column("entry", "int64", "1", "number of the row, from 1"),
    Column("update", "int64", "1", "number of the update on this rank that averaged the message"),
    Column("sender", "int64", "1", "rank that sent the message"),
    Column("sender_update", "int64", "1", "number of the sender's update that sent the message"),
    Column("share", "float64", "1", "share of the sender's parameters in the average"),
    Column("step", "int64", "1", "round of the update that averaged the message, from 1"),
    Column("sender_step", "int64", "1", "round of the sender's update that sent the message, from 1"),
)

ENERGY = make_table(
    "energy",
    "one row for each source at each reading; only the first rank of a node reads, for the whole node",
    Column("reading", "int64", "1", "number of the row, from 1"),
    Column("time_s", "float64", "s", _TIME),
    Column("host", "S64", "1", "node that was read; a restart may have moved the rank"),
    Column("source", "S64", "1", "what was read: a processor package, its dram, or a GPU"),
    Column("energy_j", "float64", "J", "energy the source has counted since the last (re)start of the job"),
)

RESTARTS = make_table(
    "restarts",
    "one row each time this rank was resumed from a checkpoint",
    Column("restart", "int64", "1", "number of the restart, from 1"),
    Column("update", "int64", "1", "number of the last update before the restart that counts"),
    Column("time_s", "float64", "s", _TIME),
    Column("wall_clock", "string", "ISO 8601", "time of the restart in UTC"),
    Column("reason", "string", "1", "why and how the job was restarted"),
    Column("weights_restarted", "uint8", "1", "1 if push-sum began anew with every weight 1, else 0"),
    Column("changes", "string", "1", "settings changed at this restart, with old and new values; '' if none"),
    chunk_rows=16,
)

FAILURES = make_table(
    "failures",
    "one row each time a simulator of this rank failed and was started anew",
    Column("failure", "int64", "1", "number of the row, from 1"),
    Column("update", "int64", "1", "number of the update on this rank whose rollout it was in"),
    Column("time_s", "float64", "s", _TIME),
    Column("simulator", "int64", "1", "index of the simulator on this rank, from 0"),
    Column("simulator_episode", "int64", "1", "number of the episode in this simulator, from 1 at each (re)start"),
    Column("error", "S1024", "1", "the error in a line, with the end of the simulator's log if it has one"),
    Column("traceback", "S8192", "1", "its traceback, or the end of a long one; '' if an earlier row has the same"),
    chunk_rows=4,
)


class EvaluationRow(NamedTuple):
    """Record of one evaluation during training: the columns of `EVALUATIONS`."""

    update: Annotated[int, "1", "number of the update of this rank after which its policy was copied"]
    env_steps: Annotated[int, "env step", "env steps this rank had taken by then"]
    job_env_steps: Annotated[int, "env step", "env steps of all ranks by then, as far as this rank knew"]
    time_s: Annotated[float, "s", _TIME]
    mean_return: Annotated[float, "1", "mean episodic return of the evaluation's episodes"]
    return_std: Annotated[float, "1", "standard deviation of their returns; NaN of one episode"]
    mean_length: Annotated[float, "env step", "mean length of the episodes"]
    num_episodes: Annotated[int, "1", "number of the episodes"]
    num_failed: Annotated[int, "1", "number of further episodes, whose simulator failed"] = 0


EVALUATIONS = make_table(
    "evaluations",
    "one row for each evaluation during training; only rank 0 has rows",
    *_columns_of(EvaluationRow),
    chunk_rows=16,
)

TABLES = {
    table.name: table for table in (UPDATES, EPISODES, SKETCH, EDGES, MESSAGES, ENERGY, RESTARTS, FAILURES, EVALUATIONS)
}
"""The tables of a rank file."""

TRANSITIONS = make_table(
    "transitions",
    "one row for each env step, and for each failure of a simulator; nothing is normalised",
    Column("transition", "int64", "1", "number of the row, from 1"),
    Column("episode", "int64", "1", "number of the episode in this file, from 1, in the order they began"),
    Column("simulator", "int64", "1", "index of the simulator on its rank, from 0"),
    Column("observation", "float32", "1", "observation before the step, as one vector", per_component=True),
    Column("action", "float64", "1", "action in the environment's units, within its bounds", per_component=True),
    Column("reward", "float32", "1", "reward of the step"),
    Column("next_observation", "float32", "1", "observation after the step, as one vector", per_component=True),
    Column("terminated", "uint8", "1", "1 if the episode terminated"),
    Column("truncated", "uint8", "1", "1 if the episode was truncated, or the simulator failed"),
    Column("failed", "uint8", "1", "1 if the simulator failed: no env step; reward and next_observation mean nothing"),
    chunk_rows=64,
)
"""The only table of a file in `transitions/`."""

COMPONENT = Column("component", "int64", "1", "index of the component of a vector", per_component=True)
"""Dimension scale of the second dimension of a column. Only that of `sketch/value` lies within its table."""


MAX_RANKS = 65_536
"""Maximum number of ranks of a run that can be read."""


def flush_period_s(num_ranks: int) -> float:
    """Return the time between two flushes of a rank's file, s.

    A flush is up to 150 writes; with this period all ranks together make at most 20,000 a second up to 4,000 ranks.
    """
    return min(30.0, max(2.0, num_ranks / 128))


RANK_FILE = re.compile(r"rank-\d{4,}\.h5(\.part)?")
"""File name of a rank's results or checkpoint, including unfinished `.part` files."""
LEFT_JOB = "left the job"
"""Prefix of the restart reason of a rank that was dropped by a resume on fewer ranks."""


def rank_file_name(rank: int) -> str:
    """Name of a rank's results file inside the directory of the run."""
    return f"rank-{rank:04d}.h5"


JOB_FILE_NAME = "job.h5"
