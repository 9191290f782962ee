"""Format episodic returns and counts for people."""


def plural(number: int, noun: str) -> str:
    """Write a number with its noun: "1 rank", "2,000 ranks"."""
    return f"{number:,} {noun}{'s' * (number != 1)}"


def format_return(value: float, decimals: int = 2) -> str:
    """Return a number with some decimals, a small one with three digits, and NaN as `-`."""
    if value != value:
        return "-"
    return f"{value:.3g}" if 0 < abs(value) < 10 ** (1 - decimals) else f"{value:.{decimals}f}"
