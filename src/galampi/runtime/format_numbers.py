"""Format episodic returns and counts for people."""


def plural(number: int, noun: str) -> str:
    """Write a number with its noun: "1 rank", "2,000 ranks"."""
    return f"{number:,} {noun}{'s' * (number != 1)}"


def format_return(value: float, decimals: int = 2) -> str:
    """Return a number with some decimals, a small or huge one with three digits, and NaN as `-`."""
    if value != value:
        return "-"
    return f"{value:.3g}" if 0 < abs(value) < 10 ** (1 - decimals) or abs(value) >= 1e12 else f"{value:.{decimals}f}"


def format_speed(steps_per_s: float) -> str:
    """Write a speed as "1,200 steps/s", "2.5 steps/s" or "40.0 s/step"."""
    if 0 < steps_per_s < 1:
        return f"{1 / steps_per_s:,.1f} s/step"
    return f"{steps_per_s:,.{int(0 < steps_per_s < 10)}f} steps/s"
