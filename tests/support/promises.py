"""The tests that CONTRIBUTING.md names for the promises of the README."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def promised_tests() -> list[tuple[Path, str]]:
    """Return the file and the name of each."""
    named = re.findall(r"`(\S+\.py)::(\w+)`", (TESTS.parent / "CONTRIBUTING.md").read_text(encoding="utf-8"))
    return [(TESTS / file, name) for file, name in named]
