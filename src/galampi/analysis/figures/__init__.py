"""Figures of a report, and their captions."""

import os

from galampi.errors import import_extra


def import_matplotlib(command: str) -> None:
    """Import matplotlib for a command.

    Raises:
        UserError: matplotlib is not installed.
    """
    # Figures are drawn to files. IPython names its own backend to all programs that a notebook starts, and the import
    # fails where that backend is not installed.
    os.environ["MPLBACKEND"] = "agg"
    import_extra("matplotlib", "report", command)
