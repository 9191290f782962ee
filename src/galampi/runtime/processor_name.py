"""Read the description of this machine's processor."""

import platform
import time
from pathlib import Path


def processor_name() -> str:
    """Return the name of the processor."""
    return processor_facts().get("model name") or platform.processor()


def processor_facts() -> dict[str, str]:
    """Return the fields of `/proc/cpuinfo` for the first core; empty on other systems than Linux."""
    try:
        lines = Path("/proc/cpuinfo").read_text().split("\n\n")[0].splitlines()
    except OSError:
        return {}
    pairs = (line.split(":", 1) for line in lines if ":" in line)
    return {key.strip(): value.strip() for key, value in pairs}


def processor_and_date() -> dict[str, str]:
    """Return where and when a record is made."""
    return {"processor": processor_name(), "date": time.strftime("%Y-%m-%d")}
