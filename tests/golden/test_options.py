"""Names, defaults and ranges of the settings and options that users rely on."""

import re
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path

from galampi import cli
from galampi.cli.options import Parser, describe_defaults, describe_meaning, group_settings
from galampi.job import Job, describe_allowed_values, setting_fields
from galampi.job.learner_settings import all_settings_classes, settings_class


def assert_matches_golden(name: str, lines: list[str]) -> None:
    golden = (Path(__file__).parent / name).resolve()
    text = "\n".join(lines) + "\n"
    new = golden.with_suffix(".new")
    if text != golden.read_text():
        new.write_text(text)
    assert text == golden.read_text(), f"if the change is meant: mv {new} {golden}"


def test_options_match_the_golden_file() -> None:
    lines = []
    for preset in ("auto", "replay", "model", "my:Learner"):
        job = Job(learner={"preset": preset})
        for key, field in setting_fields(type(job.learner)):
            line = f"{key} = {attrgetter(key)(job)!r}: {describe_allowed_values(field)}"
            if preset == "auto" or key.startswith("learner."):
                lines.append(line if preset == "auto" else f"{preset}: {line}")
    assert_matches_golden("options.txt", lines)


def options(parser: Parser) -> Iterator[str]:
    """Yield one line for each argument of a command. Job settings have their own golden file."""
    for action in parser.actions:
        names = ", ".join(action.option_strings) or action.dest
        if "." in names or names.endswith(("--help", "--help-settings")):
            continue
        nargs = "" if action.nargs is None else f" ({action.nargs})"
        choices = "" if action.choices is None else f": one of {', '.join(action.choices)}"
        yield f"{names}{nargs} = {str(action.default)!r}{choices}"


def test_command_arguments_match_the_golden_file() -> None:
    settings = {f"--{key}" for key, _ in setting_fields()}
    lines = []
    for name, parser in cli.parsers()[1].items():
        taken = [line for line in options(parser) if line.split(" = ")[0] not in settings]
        lines += [f"{name} {line}" for line in taken]
    assert_matches_golden("commands.txt", lines)


def test_table_of_settings_in_the_manual_is_that_of_the_code() -> None:
    lines = [
        "# Settings",
        "<!-- Generated from job/*settings.py and algorithms/*/settings.py by tests/golden/test_options.py. -->",
        "",
        "Most jobs need only the everyday settings of the first table, and the first few of their learner:",
        "[PPO and A2C](#settings-of-ppo-and-a2c), [the replay learner](#settings-of-the-replay-learner),",
        "[the model learner](#settings-of-the-model-learner), or",
        "[your own learner](#settings-of-your-own-learner). `galampi train JOB --help` shows those of a job. A setting",
        "such as `learner.gamma` is written as `gamma` under `[learner]` in a job file, and as `--learner.gamma` on",
        "the command line.",
        "",
        "Some defaults depend on the [preset](../algorithms.md) and on the problem. The tables give",
        "them for 16 simulators; `galampi train JOB --dry-run --ranks N` prints those of your job. The settings for",
        "earlier releases let stored runs continue as their release trained them, and a new job does not need them.",
    ]

    def add_table(heading: str, keys: list[str], learner: type) -> None:
        fields = dict(setting_fields(learner))
        lines.extend(["", heading.replace("[", "`[").replace("]", "]`"), ""])
        lines.extend(["| setting and default | meaning and allowed values |", "|---|---|"])
        for key in keys:
            allowed = re.sub(r" and below \d{19}", "", describe_allowed_values(fields[key]))
            meaning = describe_meaning(key, learner).replace("[", "\\[")
            lines.append(f"| `{key}`<br>{describe_defaults(learner)[key]} | {meaning}<br>*{allowed}* |")

    learners = [*all_settings_classes(), settings_class({"preset": "my:Learner"})]
    for title, keys in group_settings(learners[0]).items():
        if general := [key for key in keys if not key.startswith("learner.") or key == "learner.preset"]:
            add_table(f"## {title[0].upper()}{title[1:]}", general, learners[0])
    for learner in learners:
        keys = [key for group in group_settings(learner).values() for key in group if key.startswith("learner.")]
        outdated = [f"learner.{name}" for name in learner.outdated]
        add_table(f"## Settings of {learner.title}", [key for key in keys[1:] if key not in outdated], learner)
        if outdated:
            add_table(f"### Settings of {learner.title} for earlier releases", outdated, learner)
    assert_matches_golden("../../docs/reference/settings.md", lines)
