"""One-line messages for mistakes in settings: the value, the allowed values, and a suggestion.

The second half finds the settings that do nothing, such as those of another learner. They are dropped or refused.
"""

import difflib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from galampi.errors import JobError, shorten
from galampi.job.environment_settings import ATARI_FIELDS, Task, Wrapper
from galampi.job.learner_settings import PRESETS, LearnerSettings, all_settings_classes, settings_class
from galampi.job.section import Reference, member_types
from galampi.job.setting_keys import setting_fields
from galampi.job.settings import GossipSettings, Job

_KINDS: dict[Any, str] = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
    dict[str, Any]: "a table",
    Reference: "'module:Name'",
    Task: "{ name = 'text', id = 'text', kwargs = {...} }, whose keys are all optional",
    Wrapper: "{ wrapper = 'module:Name', kwargs = {...} }",
}


def did_you_mean(word: str, words: Sequence[str]) -> str:
    """Return a suggestion from `words` to append to an error message; '' if none fits."""
    meant = find_meant(word, words)
    return f"; did you mean {meant!r}?" if meant else ""


def find_meant(word: str, words: Sequence[str]) -> str | None:
    """Return the entry of `words` of which `word` may be a misspelling, or None.

    Dashes count as underscores and capitals as small letters. Of a dotted word only the last part is compared, because
    the name of a table would make all its keys look alike.
    """

    def fold(text: str) -> str:
        return text.lower().strip("-").replace("_", "-")

    table, dot, name = fold(word).rpartition(".")
    by_key = {fold(each): each for each in words}
    by_name = {key.rpartition(".")[2]: each for key, each in reversed(by_key.items())}
    if not table:
        by_name |= {key.replace(".", "-"): each for key, each in by_key.items()}
    close = difflib.get_close_matches(name, by_name, n=1, cutoff=0.75)
    # Several tables may have a key of this name.
    return by_key.get(f"{table}{dot}{close[0]}", by_name[close[0]]) if close else None


def require_environment(job: Job, path: Path | None = None) -> None:
    """Raise JobError if a job, from the file `path`, names no environment."""
    if not job.environment.id:
        raise JobError(f"{path or 'job'}: environment.id is not set; state it in the job, or give --environment.id")


def _describe_unknown_key(key: str, names: Sequence[str]) -> str:
    """Return the message for an unknown key, with the key that is probably meant."""
    section, _, last = key.rpartition(".")
    if section == "learner" and (foreign := describe_foreign(last)):
        return foreign
    if section and last in names:
        return f"{shorten(key)} is not a key of a job; {last!r} belongs to no table: write it above the first one"
    return f"{shorten(key)} is not a key of a job{did_you_mean(key, [*names, *dict(setting_fields())])}"


def describe_validation_error(
    error: ValidationError,
    learner: type[LearnerSettings],
    table: Sequence[str] = (),
    own: Mapping[str, FieldInfo] | None = None,
) -> str:
    """Describe the first mistake that pydantic found in a job with some learner, or in one `table` of it.

    `own` holds the settings of a user's method, by their dotted keys.
    """
    fault = error.errors(include_url=False)[0]
    value, known = shorten(repr(fault["input"])), dict(setting_fields(learner), **own or {})
    reason = fault["msg"].removeprefix("Value error, ")
    # The location of a mistake in a list goes deeper than the key of the setting.
    keys = list(itertools.accumulate(map(str, (*table, *fault["loc"])), "{}.{}".format))
    key = next((key for key in keys if key in known), None)
    if key is None:
        if fault["type"] == "extra_forbidden":
            return _describe_unknown_key(keys[-1], list(known))
        if fault["type"] == "value_error":  # From a validator of several settings.
            return f"{keys[0]}: {reason}"
        return f"{keys[0]} is {value}; must be a table"
    if fault["type"] == "missing":
        return f"{key} is not set, and has no default"
    if fault["type"] == "value_error" or not describe_allowed_values(known[key]):
        return f"{key} is {value}; {reason}"
    return f"{key} is {value}; must be {describe_allowed_values(known[key])}"


def describe_allowed_values(field: FieldInfo) -> str:
    """Describe the allowed values of a field."""
    return _describe_type(field.annotation, field.metadata)


def _describe_type(annotation: Any, constraints: Sequence[Any] = ()) -> str:
    """Describe the values of a type that meet some constraints of pydantic."""
    origin, members = get_origin(annotation), get_args(annotation)
    if kind := _KINDS.get(annotation):
        limits = [
            f"{words} {str(getattr(each, name)).removesuffix('.0')}"
            for name, words in (("ge", "at least"), ("gt", "above"), ("le", "at most"), ("lt", "below"))
            for each in constraints
            if hasattr(each, name)
        ]
        return f"{kind} {' and '.join(limits)}".rstrip()
    if origin is Annotated:
        return _describe_type(members[0], [each for extra in members[1:] for each in getattr(extra, "metadata", ())])
    if origin in (tuple, list):
        length = "".join(f" of up to {each.max_length} entries" for each in constraints if hasattr(each, "max_length"))
        return f"a list{length}, where each entry is {_describe_type(members[0])}"
    choices = [repr(each) if isinstance(each, str) else str(each).lower() for each in literals(annotation)]
    kinds = [] if origin is Literal else [each for each in members if each is not bool and not literals(each)]
    listed = [f"{'one of ' * (len(choices) > 1)}{', '.join(choices)}"] * bool(choices)
    return ", or ".join(filter(None, [*listed, *map(_describe_type, kinds)]))


def literals(annotation: Any) -> list[Any]:
    """Return the values that a Literal, or a union with one or with bool, allows."""
    types = [] if annotation is bool else member_types(annotation)
    return [
        value
        for each in types
        for value in ((True, False) if each is bool else (each,))
        if isinstance(value, str | int)
    ]


def find_unused_settings(job: Job) -> dict[str, str]:
    """Return the settings that differ from their default and have no effect, each with the reason."""
    unused = {}
    for section, names, reason in _settings_without_effect(job):
        table = getattr(job, section)
        for name in names:
            if getattr(table, name) != type(table).model_fields[name].default:
                unused[f"{section}.{name}"] = reason
    return unused


def _settings_without_effect(job: Job) -> Iterator[tuple[str, tuple[str, ...], str]]:
    """Yield sections, names of settings in them, and the reason why these have no effect."""
    environment, learner, network = job.environment, job.learner, job.network
    has_kwargs = environment.kwargs or any(task.kwargs for task in environment.tasks)
    if environment.id and not environment.is_atari:  # A resume takes a missing id from its run.
        yield "environment", ATARI_FIELDS, f"environment.id is {environment.id!r}, which is not an Atari game"
    if environment.is_atari and not (has_kwargs or environment.wrappers or environment.observe_task):
        yield (
            "environment",
            ("vectorization", "num_workers", "own_process", "template_folder", "step_timeout_s"),
            "Atari games run in threads of their own",
        )
        yield "environment", ("action_mask", "detect_action_masks"), "Atari games have no action masks"
    if not environment.tasks:
        yield "environment", ("task_placement", "observe_task"), "environment.tasks is not set"
    if not environment.controller:
        yield "environment", ("controller_kwargs", "controller_authority"), "environment.controller is not set"
    if not environment.template_folder:
        yield "environment", ("scratch_folder",), "environment.template_folder is not set"
    elif not environment.own_process:
        yield "environment", ("own_process",), "environment.template_folder gives each simulator a process of its own"
    if environment.has_own_process:
        yield "environment", ("vectorization", "num_workers"), "each simulator has a process of its own"
    if environment.vectorization == "sync":
        yield "environment", ("num_workers",), "environment.vectorization is 'sync'"
    yield from (("learner", names, reason) for names, reason in learner.find_unused(job))
    if not network.distribution:
        yield "network", ("distribution_kwargs",), "network.distribution is not set"
    else:
        yield "learner", ("initial_action_std",), f"network.distribution is {network.distribution!r}"
    if learner.center_rewards is True and not job.normalizes_returns:
        yield "learner", ("center_rewards",), "it needs learner.normalize_returns = true"
    if not job.gossip.is_own or "traits" in job.gossip.own_settings:  # Else they are checked after the import.
        yield from (("gossip", names, reason) for names, reason in _of_gossip(job.gossip))
    if job.evaluation.every_env_steps == 0:
        yield "evaluation", ("num_episodes", "actions", "kwargs"), "evaluation.every_env_steps is 0"
    if network.recurrent == "none":
        yield "network", ("recurrent_size",), "network.recurrent is 'none'"
    kind = f"network.kind is {network.kind!r}"
    if ":" in network.kind:
        yield "network", ("hidden_sizes",), f"{kind}, which takes network.kwargs"
    else:
        yield "network", ("kwargs",), kind
        # Environments other than plain Atari may have vectors beside their images, which an mlp reads.
        if (
            network.kind.startswith("cnn")
            and environment.is_atari
            and not (environment.wrappers or environment.observe_task)
        ):
            yield "network", ("hidden_sizes",), kind


def _of_gossip(gossip: GossipSettings) -> Iterator[tuple[tuple[str, ...], str]]:
    method = f"gossip.method is {gossip.method!r}"
    if not gossip.traits.one_policy:
        yield ("local",), f"{method}, which averages nothing"
    if not gossip.traits.has_weights:
        yield ("message",), f"{method}, which always sends full parameters"
        yield ("rounds",), f"{method}, which is not push-sum"
    if not gossip.traits.gossips:
        of_messages = "peers", "every", "match_allreduce", "weight_floor", "delay_updates", "drop_probability"
        yield of_messages, f"{method}, which sends no messages by gossip"
        if not gossip.is_own:  # A user's method may mix with its neighbours.
            yield ("topology",), f"{method}, which sends no messages"
    elif gossip.repeatable:
        yield ("delay_updates",), "gossip.repeatable delays every message by one round"
        yield ("weight_floor",), "gossip.repeatable skips no message"
    elif not gossip.traits.has_weights:
        yield ("weight_floor",), f"{method}, which has no push-sum weights"


def find_foreign(table: Any) -> dict[str, type[LearnerSettings]]:
    """Return the keys of a table `learner` that only other learners have, each with such a learner."""
    if not isinstance(table, dict) or (own := settings_class(table)).model_config["extra"] == "allow":
        return {}
    owners = {name: other for other in reversed(all_settings_classes()) for name in other.model_fields}
    return {name: owners[name] for name in table if name in owners and name not in own.model_fields}


def find_refusals(table: Any) -> dict[str, str]:
    """Return a message for each foreign key whose value is not its default."""
    return {
        name: describe_foreign(name)
        for name, owner in find_foreign(table).items()
        if table[name] != settings_class(table).implied.get(name, owner.model_fields[name].default)
    }


def describe_foreign(name: str) -> str:
    """Return the message for a setting that the job's learner lacks; '' if no learner has it."""
    for preset in PRESETS:
        if name in (owner := settings_class({"preset": preset})).model_fields:
            advice = f"set learner.preset = {preset!r} to use it"
            return f"learner.{name} does nothing: it is a setting of {owner.title}; {advice}"
    return ""


def switch_learner(table: dict[str, Any], old: LearnerSettings, preset: Any) -> dict[str, Any]:
    """Return a table without the settings that the learner of another preset lacks.

    Settings that name the user's code stay, and are refused: training without that code would be a surprise.
    """
    new = settings_class({"preset": preset})
    if preset == old.preset or (new is type(old) and "preset" not in old.modules):
        return table
    return {name: value for name, value in table.items() if name in new.model_fields or name in old.modules}
