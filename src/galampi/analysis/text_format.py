"""Format text from files, numbers, durations and tables for pages and terminals."""

from collections.abc import Iterator, Sequence

from galampi.job import Job


def printable(text: object) -> str:
    """Return text on one line, with escapes for characters that a terminal would interpret."""
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode() for character in str(text)
    )


def name_environments(job: Job) -> str:
    """Return the id of a job's environment, or the ids of all its tasks."""
    return " + ".join(dict.fromkeys(task.id for task in job.environment.each_task))


def format_number(value: float, spec: str) -> str:
    """Format a number; `-` for NaN."""
    return "-" if value != value else format(value, spec)


def format_duration(seconds: float) -> str:
    """Format a duration as 42 s, 3:05 or 26:03:05."""
    minutes, rest_s = divmod(round(seconds), 60)
    if not minutes:
        return f"{rest_s} s"
    return f"{minutes}:{rest_s:02}" if minutes < 60 else f"{minutes // 60}:{minutes % 60:02}:{rest_s:02}"


def align_columns(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of an indented table, with each column as wide as its widest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(["", *map(str.ljust, row, widths, strict=True)]).rstrip()
