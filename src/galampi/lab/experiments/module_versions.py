"""The versions of the user's modules with which the runs of an experiment were trained."""

import hashlib
import json
from collections.abc import Iterable
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path


def user_modules(recorded: Iterable[str]) -> str:
    """Return the SHA-256 of the user's modules by name, as JSON, from lines of name, path and hash."""
    lines = (line.split() for line in recorded if "site-packages" not in line)
    return json.dumps({name: digest for name, *_, digest in lines if not name.startswith(("galampi.", "__"))})


def find_changed_module(modules: str, folder: str) -> str:
    """Return one of the `user_modules` whose source differs now; '' if there is none. Missing modules do not count."""
    for name, digest in json.loads(modules).items():
        first, *rest = name.split(".")
        spec = PathFinder.find_spec(first, [folder]) or find_spec(first)
        for part in rest:
            spec = spec and PathFinder.find_spec(part, spec.submodule_search_locations or [])
        if spec and spec.has_location and hashlib.sha256(Path(str(spec.origin)).read_bytes()).hexdigest() != digest:
            return str(name)
    return ""
