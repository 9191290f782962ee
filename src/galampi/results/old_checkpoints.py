"""Deletes old checkpoints: a rank keeps its newest one, and the one before as a fallback.

The permanent checkpoints of `checkpoint.keep_every_updates` are never deleted.
"""

from pathlib import Path


def previous_checkpoint(path: Path) -> Path:
    """Return the path of the checkpoint before the newest."""
    return path.parent / "previous" / path.name


def rotate_checkpoint(path: Path) -> None:
    """Delete the previous checkpoint, and put the newest in its place, just before that one is replaced.

    The newest also stays at `path`, except on file systems without hard links between folders.
    """
    previous = previous_checkpoint(path)
    previous.parent.mkdir(exist_ok=True)
    if path.exists():
        previous.unlink(missing_ok=True)
        try:
            previous.hardlink_to(path)
        except OSError:
            path.replace(previous)
