"""Fixtures of the tests of analysis."""

import pytest


@pytest.fixture
def no_pictures(monkeypatch):
    """Skip the rendering of figures, which takes most of a report's time."""
    from galampi.analysis.figures.drawing import FORMATS, Figure  # needs the extra `report`, like this fixture's users

    monkeypatch.setattr(Figure, "render", lambda figure, subject, pdf: dict.fromkeys(FORMATS, b""))
