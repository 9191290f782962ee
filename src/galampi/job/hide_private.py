"""Hides what files that users pass on must not hold: the texts among their arguments, and absolute paths.

Any text that a job hands to the user's code may be a key or a password. Numbers, and the names of arguments, stay.

Reports, W&B, MLflow and scores for rliable keep the texts that a sweep varies. TensorBoard's files keep none. Records
of experiments keep six digits of each text's hash, which show whether the plan has changed.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from galampi.errors import JobError
from galampi.job.learner_settings import all_settings_classes
from galampi.job.parsing import read_toml
from galampi.job.section import member_types
from galampi.job.setting_keys import setting_fields
from galampi.job.settings import GossipSettings

MARK = "<hidden "
"""Start of the text that stands for a hidden one."""
QUOTED = r"""(?s:"{3}.*?"{3,5}|'{3}.*?'{3,5})|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|'[^']*'"""
"""Pattern of a text in quotes, as TOML or Python writes it."""
_FOLDER = r"(?:(?<![\w./>])|(?<=-[IL]))~?(?:/[^\s/'\"]+)+(?=/[^\s/])"
"""Pattern of an absolute path without its last part, also in the compiler options that an MPI library names."""
_REFERENCES = "learner.preset", "learner.objective"


class Hider:
    """Hides texts for one shared file. Equal texts get the same number, so that readers can tell what differs."""

    def __init__(self, runs: Iterable[Path] = (), needed: object = ()) -> None:
        """Keep the texts that the sweeps of `runs` vary, and those within `needed`; shorten the paths of `runs`."""
        paths = list(runs)
        sweeps = {path.absolute().parent for path in paths}
        self._shown = {text for _, text in _texts(needed)}.union(*map(_varied_texts, sweeps))
        self._runs = sorted((path for path in paths if path.is_absolute()), key=lambda path: -len(str(path)))
        self._numbers: dict[str, int] = {}

    def settings(self, value: Any, key: str = "") -> Any:
        """Return a copy of a job, of its tables, or of the value of a dotted key, with its private texts hidden."""
        prefix = key and f"{key}."
        if isinstance(value, BaseModel):
            return value.model_copy(update=self.settings(dict(value), key))
        if isinstance(value, dict):
            return {self.name(name): self.settings(each, prefix + name) for name, each in value.items()}
        if isinstance(value, list | tuple):
            return type(value)(self.settings(each, key) for each in value)
        if not isinstance(value, str):
            return value
        return self._private(value) if _is_private(key, value) else self.name(value)

    def name(self, text: str) -> str:
        """Hide the folder of a path, or the texts in an inline table such as `module:Name { mode = "a" }`."""
        if text.startswith(("/", "~")):
            return f"{self._mark(str(Path(text).parent))}/{Path(text).name}"
        head, brace, table = text.partition("{")
        return re.sub(_FOLDER, lambda match: self._mark(match[0]), head) + brace + self.quoted(table)

    def quoted(self, text: str) -> str:
        """Hide the values in quotes within a text that lists settings."""

        def hide(match: re.Match[str]) -> str:
            return self.message(match[0]) if match[2] else f'"{self._private(match[1][1:-1])}"'

        return re.sub(rf"({QUOTED})(\s*[=:])?", hide, text)

    def changes(self, text: str) -> str:
        """Hide the texts among the settings that a resume has changed, except the choices of built-in settings."""
        return re.sub(QUOTED, lambda match: match[0] if match[0][1:-1] in _choices() else self.quoted(match[0]), text)

    def message(self, text: str) -> str:
        """Hide the folders of the absolute paths in a message."""
        for run in self._runs:
            text = text.replace(str(run), str(run.relative_to(Path.cwd())) if Path.cwd() in run.parents else run.name)
        return re.sub(_FOLDER, "...", text)

    def _private(self, text: str) -> str:
        if not text or text.startswith(MARK):
            return text
        return self.name(text) if text in self._shown and "{" not in text else self._mark(text)

    def _mark(self, text: str) -> str:
        return f"{MARK}{self._numbers.setdefault(text, len(self._numbers) + 1)}>"


def _is_private(key: str, text: str) -> bool:
    """Return whether a text of a setting is for the user's code, or names a folder."""
    if key.startswith("gossip."):  # A user's method declares settings of its own.
        return key.split(".")[1] not in GossipSettings.model_fields
    if key.startswith("learner.") and "kwargs" not in key:  # So does a user's learner.
        return key not in _REFERENCES and text not in _choices()
    return "kwargs" in key or key.endswith("_folder")


@cache
def _choices() -> list[Any]:
    fields = (field for learner in all_settings_classes() for _, field in setting_fields(learner))
    return [choice for field in fields for choice in member_types(field.annotation)]


def _texts(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield each text within tables and lists, with its dotted key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, dict):
        for name, each in value.items():
            yield from _texts(each, f"{key}.{name}")
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _texts(each, key)


def _varied_texts(sweep: Path) -> set[str]:
    """Return the texts in which the jobs of a sweep differ; none if the folder is no sweep."""
    by_key: dict[str, list[set[str]]] = defaultdict(list)
    for path in sweep.glob("jobs/[0-9]*-*.toml") if (sweep / "logs").is_dir() else ():
        with suppress(JobError):
            texts = list(_texts(read_toml(path)))
            for key in dict(texts):
                by_key[key].append({text for own, text in texts if own == key})
    return {text for sets in by_key.values() for text in sets[0].union(*sets) - sets[0].intersection(*sets)}
