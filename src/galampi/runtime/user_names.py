"""Keeps the names that a user has chosen apart from galampi's own."""

from collections.abc import Container, Mapping


def avoid(name: str, reserved: Container[str]) -> str:
    """Append `_` to a reserved name, and to one that has only further `_`. Different names stay different."""
    return f"{name}_" if name.rstrip("_") in reserved else name


def merge_terms(own: Mapping[str, float], of_user: Mapping[str, float]) -> dict[str, float]:
    """Return galampi's numbers together with the user's, whose names give way."""
    return {**own, **{avoid(name, own): value for name, value in of_user.items()}}
