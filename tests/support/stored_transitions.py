"""Files of transitions whose values follow from the numbers of their rows."""

import numpy as np

from galampi.results.transitions import TransitionWriter, new_path

ROW = np.dtype(
    [
        ("simulator", np.int64),
        ("observation", np.float32, (2,)),
        ("action", np.float64, (1,)),
        ("reward", np.float32),
        ("next_observation", np.float32, (2,)),
        *((name, np.bool_) for name in ("terminated", "truncated", "failed")),
    ]
)


def make_rows(numbers, label=1.0, episode_length=10):
    """Return rows of one simulator. The reward is the row's number, from 1, and the action is the label."""
    rows, numbers = np.zeros(len(numbers), ROW), np.array(numbers)
    rows["observation"], rows["next_observation"] = numbers[:, None], numbers[:, None] + 1
    rows["action"], rows["reward"], rows["truncated"] = label, numbers, numbers % episode_length == 0
    return {name: rows[name] for name in ROW.names}


def write_file(out, start, rank, num_rows):
    """Write a closed file whose label is 100 times the start, plus the rank."""
    rows = make_rows(range(1, num_rows + 1), 100 * start + rank)
    with TransitionWriter(new_path(out, start, rank), rank, rows, 0.0) as writer:
        writer.append(rows)
    return writer.path
