"""One-line messages for mistakes in settings: the value, the allowed values, and a suggestion."""

import difflib
import itertools
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from galampi.errors import JobError, shorten
from galampi.job.learner_settings import LearnerSettings
from galampi.job.other_learners import describe_foreign
from galampi.job.section import Reference, member_types
from galampi.job.settings import Job, Wrapper, setting_fields

SYNONYMS = {
    meaning: names.split()
    for meaning, names in {
        # Stable-Baselines3 and its zoo, CleanRL, RLlib, Sample Factory, Tianshou, torch.
        "name": "exp-name experiment-name run-name job-name",
        "total-env-steps": "num-timesteps total-timesteps timesteps-total timesteps steps env-steps num-env-steps "
        "train-for-env-steps max-steps frames total-frames",
        "max-time-s": "time-limit time-total-s train-for-seconds timeout",
        "device": "cuda use-cuda num-gpus num-gpus-per-learner",
        "precision": "dtype amp",
        "environment.id": "env-id env-name environment task gym-id game",
        "environment.num-envs": "envs num-environments num-envs-per-env-runner training-num parallel-envs "
        "num-simulators",
        "environment.kwargs": "env-kwargs env-config env-args",
        "environment.wrappers": "wrapper env-wrapper wrapper-class",
        "environment.max-episode-steps": "horizon time-limit-steps episode-length",
        "environment.vectorization": "vec-env-cls",
        "environment.frame-skip": "env-frameskip action-repeat",
        "environment.max-noops": "noop-max",
        "environment.image-size": "screen-size",
        "environment.frame-stack": "env-framestack num-stack",
        "environment.repeat-action-probability": "sticky-actions sticky",
        "learner.rollout-length": "num-steps nsteps rollout t-max rollout-fragment-length",
        "learner.gamma": "discount discount-factor",
        "learner.gae-lambda": "lam lambda gae",
        "learner.learning-rate": "lr step-size",
        "learner.learning-rate-schedule": "lr-schedule anneal-lr lr-decay lr-anneal",
        "learner.optimizer": "optim optimizer-class use-rms-prop",
        "learner.rmsprop-epsilon": "rms-prop-eps",
        "learner.adam-epsilon": "adam-eps",
        "learner.entropy-coefficient": "ent-coef entropy-coeff exploration-loss-coeff entropy-weight",
        "learner.value-coefficient": "vf-coef vf-loss-coeff value-loss-coeff baseline-cost",
        "learner.max-grad-norm": "grad-clip clip-grad gradient-clipping",
        "learner.clip-rewards": "reward-clip",
        "learner.end-return-on-life-loss": "terminal-on-life-loss episodic-life",
        "learner.normalize-observations": "norm-obs normalize-input obs-norm observation-filter normalize-obs",
        "learner.normalize-returns": "norm-reward normalize-rewards reward-normalization",
        "learner.num-epochs": "update-epochs num-sgd-iter repeat-per-collect ppo-epochs",
        "learner.num-minibatches": "num-batches-per-epoch",
        "learner.clip-range": "clip-coef clip-param clip-ratio ppo-clip",
        "learner.normalize-advantages": "norm-adv advantage-normalization",
        "network.kind": "policy model architecture encoder encoder-conv-architecture",
        "network.kwargs": "custom-model-config",
        "network.hidden-sizes": "net-arch fcnet-hiddens hidden-size hidden-layers layers",
        "network.recurrent": "use-lstm use-rnn rnn-type lstm",
        "network.recurrent-size": "lstm-cell-size rnn-size lstm-hidden-size",
        "checkpoint.every-updates": "save-freq checkpoint-frequency save-interval",
        # Tables.
        "environment": "env",
        "learner": "agent algorithm algo a2c ppo train",
        "network": "model policy",
        # Values of settings.
        "cuda": "gpu",
        "bfloat16": "bf16 half",
        "float32": "fp32 full",
        "mlp": "mlppolicy",
        "cnn": "cnnpolicy",
        # Options of commands.
        "out": "output-dir logdir log-folder save-dir save-path train-dir",
        "resume": "restore continue restart-behavior",
        "from": "load load-model pretrained trained-agent init-from resume-path",
        "episodes": "eval-episodes",
        "greedy": "deterministic",
        "sample": "stochastic",
        "video": "record-video capture-video save-video video-folder render record",
        "ranks": "num-ranks workers num-workers num-env-runners num-learners world-size nproc np",
        "wandb": "track with-wandb wandb-project-name",
        # Commands.
        "train": "run learn fit start",
        "evaluate": "eval test play enjoy",
        "report": "plot curves",
        "jobs": "list ls examples",
    }.items()
}
"""Names that people know from other libraries, by the name of the setting, value or option here.

Names that are spelt like one of these need no entry. A name with another meaning has none: `batch_size` is a size, and
`num_minibatches` a count.
"""
_FALSE_FRIENDS = {
    "normalize",
    "normalize-images",
    "eps",
    "epsilon",
    "ext-coef",
    "cliprange-vf",
    "max-episodes",
    "num-critic-updates",
    "upload-model",
}
"""Names of other libraries that look like a misspelling of a name here, and mean something else."""
_KINDS: dict[Any, str] = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
    dict[str, Any]: "a table",
    Reference: "'module:Name'",
    Wrapper: "{ wrapper = 'module:Name', kwargs = {...} }",
}


def did_you_mean(word: str, words: Sequence[str]) -> str:
    """Return a suggestion from `words` to append to an error message; '' if none fits."""
    meant = find_meant(word, words)
    return f"; did you mean {meant!r}?" if meant else ""


def find_meant(word: str, words: Sequence[str]) -> str | None:
    """Return the entry of `words` of which `word` is a synonym or a misspelling, or None.

    Dashes count as underscores and capitals as small letters. Of dotted words only the last part is compared, because
    the name of a table would make all its keys look alike.
    """
    name = _fold(word)
    table, dot, last = name.rpartition(".")
    if not last or len(name) > 100:
        return None
    if exact := [each for each in words if _fold(each).replace(".", "-") == name.replace(".", "-")]:
        return exact[0]
    found = {_fold(each).rpartition(".")[2]: each for each in reversed(words)} | {_fold(each): each for each in words}
    for meaning, synonyms in SYNONYMS.items():
        if meaning in found:
            found = {synonym: found[meaning] for synonym in synonyms} | found
    last = re.sub("^n-", "num-", last)
    if last not in found:
        # A few letters in common are not enough for a suggestion.
        names = [] if last in _FALSE_FRIENDS else [each for each in found if "." not in each]
        close = difflib.get_close_matches(last, names, cutoff=0.75)
        last = next((each for each in close if _is_misspelling(last, each)), "")
    # Several tables may have a key of this name.
    return found.get(f"{table}{dot}{last}", found.get(last))


def _is_misspelling(typed: str, name: str) -> bool:
    """Whether the words that two similar names do not share are similar too, unlike in learning-starts, learning-rate.

    A word may be missing from `typed`. A further word changes the meaning, as in clip-range-vf.
    """
    typed_words, words = re.split("[-/]", typed), re.split("[-/]", name)
    typed_rest = "".join(each for each in typed_words if each not in (*words, "num"))
    rest = "".join(each for each in words if each not in typed_words)
    min_ratio = 0.5 if typed_rest[:1] == rest[:1] else 0.75
    return not typed_rest or difflib.SequenceMatcher(None, typed_rest, rest).ratio() >= min_ratio


def describe_non_ascii(text: str) -> str:
    """Return code and name of a character that is not ASCII, as pasted from a web page; '' if the text has none.

    Spaces, dashes and quotes come before letters, because they are harder to see.
    """
    character = min((each for each in text if not each.isascii()), key=str.isalpha, default="")
    return character and f"U+{ord(character):04X} ({unicodedata.name(character, 'without a name').lower()})"


def require_environment(job: Job, path: Path | None) -> None:
    """Raise JobError if there is a job file, but neither it nor an override names an environment."""
    if path is not None and "id" not in job.environment.model_fields_set:
        raise JobError(f"{path}: environment.id is not set; state it in the file, or give --environment.id")


def describe_unknown_key(key: str, value: Any, learner: type[LearnerSettings]) -> str:
    """Return the message for an unknown key, with the key that is probably meant."""
    names = [name for name, _ in setting_fields(learner)]
    section, _, last = key.rpartition(".")
    if section == "learner" and (foreign := describe_foreign(last, learner)):
        return foreign
    if isinstance(value, dict):
        tables = dict.fromkeys(f"[{name.rpartition('.')[0]}]" for name in names if "." in name)
        hint = did_you_mean(f"[{key}]", list(tables)) or did_you_mean(key, names)
    elif "." in key and last in names:
        hint = f"; {last!r} belongs to no table: write it above the first one"
    else:
        hint = did_you_mean(key, names) or did_you_mean(key, [name for name, _ in setting_fields()])
    return f"{shorten(key)} is not a key of a job{hint}"


def describe_validation_error(error: ValidationError, learner: type[LearnerSettings], table: Sequence[str] = ()) -> str:
    """Describe the first mistake that pydantic found in a job with some learner, or in one `table` of it."""
    fault = error.errors(include_url=False)[0]
    value, known = shorten(repr(fault["input"])), dict(setting_fields(learner))
    reason = fault["msg"].removeprefix("Value error, ")
    # The location of a mistake in a list goes deeper than the key of the setting.
    keys = list(itertools.accumulate(map(str, (*table, *fault["loc"])), "{}.{}".format))
    key = next((key for key in keys if key in known), None)
    if key is None:
        if fault["type"] == "extra_forbidden":
            return describe_unknown_key(keys[-1], fault["input"], learner)
        if fault["type"] == "value_error":  # From a validator of several settings.
            return f"{keys[0]}: {reason}"
        return f"{keys[0]} is {value}; must be a table"
    if fault["type"] == "missing":
        return f"{key} is not set, and has no default"
    if fault["type"] == "value_error" or not describe_allowed_values(known[key]):
        return f"{key} is {value}; {reason}"
    hint = did_you_mean(str(fault["input"]), [str(each) for each in literals(known[key].annotation)])
    return f"{key} is {value}; must be {describe_allowed_values(known[key])}{hint}"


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


def _fold(word: str) -> str:
    return word.lower().strip("-[]").replace("_", "-")
