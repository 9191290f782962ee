"""One-line messages for mistakes in settings: the value, the allowed values, and a suggestion."""

import difflib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from galampi.errors import shorten
from galampi.job.settings import ATARI_FIELDS, Job, Reference, Wrapper, member_types, setting_fields

SYNONYMS = {
    meaning: names.split()
    for meaning, names in {
        # Stable-Baselines3 and its zoo, CleanRL, RLlib, Sample Factory, Tianshou, torch.
        "name": "exp-name experiment-name run-name job-name",
        "total-env-steps": "num-timesteps timesteps-total steps env-steps num-env-steps train-for-env-steps max-steps "
        "frames total-frames",
        "max-time-s": "time-limit time-total-s train-for-seconds timeout",
        "device": "cuda use-cuda num-gpus num-gpus-per-learner",
        "precision": "dtype amp",
        "environment.id": "env-id env-name environment task gym-id game",
        "environment.num-envs": "envs num-environments num-envs-per-env-runner training-num parallel-envs "
        "num-simulators",
        "environment.kwargs": "env-config env-args",
        "environment.wrappers": "wrapper",
        "environment.max-episode-steps": "horizon time-limit-steps episode-length",
        "environment.vectorization": "vec-env-cls",
        "environment.frame-skip": "env-frameskip action-repeat",
        "environment.frame-stack": "env-framestack num-stack",
        "environment.repeat-action-probability": "sticky-actions sticky",
        "learner.rollout-length": "num-steps rollout t-max step-per-collect train-batch-size "
        "train-batch-size-per-learner",
        "learner.gamma": "discount discount-factor",
        "learner.gae-lambda": "lam gae",
        "learner.learning-rate": "lr alpha step-size",
        "learner.learning-rate-schedule": "lr-schedule anneal-lr lr-decay lr-anneal",
        "learner.optimizer": "optim use-rms-prop",
        "learner.adam-epsilon": "eps epsilon",
        "learner.entropy-coefficient": "entropy-coeff exploration-loss-coeff entropy-weight",
        "learner.value-coefficient": "vf-coef value-loss-coeff baseline-cost",
        "learner.max-grad-norm": "grad-clip clip-grad gradient-clipping",
        "learner.clip-rewards": "reward-clip",
        "learner.normalize-observations": "normalize-input obs-norm observation-filter normalize-obs",
        "learner.normalize-returns": "normalize-rewards reward-normalization",
        "learner.num-epochs": "update-epochs num-sgd-iter repeat-per-collect ppo-epochs",
        "learner.num-minibatches": "num-batches-per-epoch minibatch-size",
        "learner.clip-range": "clip-coef clip-param clip-ratio ppo-clip",
        "learner.normalize-advantages": "norm-adv advantage-normalization",
        "network.kind": "policy model architecture encoder encoder-conv-architecture",
        "network.kwargs": "policy-kwargs custom-model-config",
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
        "ranks": "num-ranks workers num-env-runners num-learners world-size nproc np",
        "wandb": "track with-wandb wandb-project-name",
        # Commands.
        "train": "run learn fit start",
        "evaluate": "eval test play enjoy",
        "report": "plot curves",
        "jobs": "list ls examples",
    }.items()
}
"""Names that people know from other libraries, by the name of the setting, value or option here.

Names that are spelt like one of these need no entry.
"""


def did_you_mean(word: str, words: Sequence[str]) -> str:
    """Return a suggestion from `words` to append to an error message; '' if none fits."""
    meant = find_meant(word, words)
    return f"; did you mean {meant!r}?" if meant else ""


def find_meant(word: str, words: Sequence[str]) -> str | None:
    """Return the entry of `words` of which `word` is a synonym or a misspelling, or None.

    Dashes count as underscores and capitals as small letters; of dotted words the last part is enough.
    """
    name = _fold(word)
    last = name.rpartition(".")[2]
    if not last or len(name) > 100:
        return None
    found = {_fold(each).rpartition(".")[2]: each for each in reversed(words)} | {_fold(each): each for each in words}
    for meaning, synonyms in SYNONYMS.items():
        if meaning in found:
            found = {synonym: found[meaning] for synonym in synonyms} | found
    # A few letters in common are not enough for a suggestion.
    near = [each for each in (name, last) if each in found]
    near += [close for each in (name, last) for close in difflib.get_close_matches(each, found, n=1, cutoff=0.75)]
    return found[near[0]] if near else None


def describe_unknown_key(key: str, value: Any) -> str:
    """Return the message for an unknown key, with the key that is probably meant."""
    names = [name for name, _ in setting_fields()]
    last = key.rpartition(".")[2]
    if isinstance(value, dict):
        tables = dict.fromkeys(f"[{name.rpartition('.')[0]}]" for name in names if "." in name)
        hint = did_you_mean(f"[{key}]", list(tables))
    elif "." in key and last in names:
        hint = f"; {last!r} belongs to no table: write it above the first one"
    else:
        hint = did_you_mean(key, names)
    return f"{shorten(key)} is not a key of a job{hint}"


def describe_validation_error(error: ValidationError) -> str:
    """Describe the first mistake that pydantic found in a job."""
    fault = error.errors(include_url=False)[0]
    value, known = shorten(repr(fault["input"])), dict(setting_fields())
    # The location of a mistake in a list goes deeper than the key of the setting.
    keys = list(itertools.accumulate(map(str, fault["loc"]), "{}.{}".format))
    key = next((key for key in keys if key in known), None)
    if key is None:
        if fault["type"] == "extra_forbidden":
            return describe_unknown_key(keys[-1], fault["input"])
        return f"{keys[0]} is {value}; must be a table"
    if fault["type"] == "value_error":
        return f"{key} is {value}; {fault['msg'].removeprefix('Value error, ')}"
    hint = did_you_mean(str(fault["input"]), [str(each) for each in _literals(known[key].annotation)])
    return f"{key} is {value}; must be {describe_allowed_values(known[key])}{hint}"


def describe_allowed_values(field: FieldInfo) -> str:
    """Describe the allowed values of a field."""
    choices = [repr(v) if isinstance(v, str) else str(v).lower() for v in _literals(field.annotation)]
    if choices:
        names_something = Reference in get_args(field.annotation)
        return "one of " + ", ".join(choices) + (", or 'module:Name'" if names_something else "")
    # A field whose type holds its own limits (the items of a tuple) is described by its type.
    annotation: Any = field.annotation
    kinds = {int: "a whole number", float: "a number", str: "text", bool: "true or false", dict[str, Any]: "a table"}
    if annotation in kinds:
        kind = kinds[annotation]
    elif get_args(annotation)[0] == Reference | Wrapper:
        kind = "a list of 'module:Wrapper' and of { wrapper = 'module:Wrapper', kwargs = {...} }"
    else:
        kind = "a list of up to 16 whole numbers, each at least 1 and at most 65536"
    limits = [
        f"{words} {getattr(limit, name)}"
        for name, words in (("ge", "at least"), ("gt", "above"), ("le", "at most"), ("lt", "below"))
        for limit in field.metadata
        if hasattr(limit, name)
    ]
    return f"{kind} {' and '.join(limits)}".rstrip()


def _literals(annotation: Any) -> list[Any]:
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


def find_unused_settings(job: Job) -> dict[str, str]:
    """Return the settings that differ from their default and have no effect, each with the reason."""
    defaults, unused = Job(), {}
    for section, names, reason in _settings_without_effect(job):
        for name in names:
            if getattr(getattr(job, section), name) != getattr(getattr(defaults, section), name):
                unused[f"{section}.{name}"] = reason
    return unused


def _settings_without_effect(job: Job) -> Iterator[tuple[str, tuple[str, ...], str]]:
    """Yield sections, names of settings in them, and the reason why these have no effect."""
    environment, learner, network = job.environment, job.learner, job.network
    if not environment.is_atari:
        reason = f"environment.id is {environment.id!r}, which is not an Atari game"
        yield "environment", ATARI_FIELDS, reason
        yield "learner", ("end_return_on_life_loss",), reason
    elif not (environment.kwargs or environment.wrappers):
        yield "environment", ("vectorization",), "Atari games run in threads of their own"
        yield "environment", ("action_mask",), "Atari games have no action masks"
    if learner.preset != "auto" or "optimizer" in learner.model_fields_set:
        other_prefix = "rmsprop_" if learner.optimizer == "adam" else "adam_"
        names = tuple(name for name in type(learner).model_fields if name.startswith(other_prefix))
        yield "learner", names, f"learner.optimizer is {learner.optimizer!r}"
    clips_rewards = environment.is_atari if learner.clip_rewards == "auto" else learner.clip_rewards
    if learner.normalize_returns is True and not clips_rewards:
        yield "learner", ("reward_scale",), "learner.normalize_returns is true, which cancels any scale"
    method = f"gossip.method is {job.gossip.method!r}"
    if job.gossip.method != "push-sum":
        yield "gossip", ("message",), f"{method}, which always sends full parameters"
    if job.gossip.method in ("allreduce", "none"):
        yield "gossip", ("delay_updates",), f"{method}, which sends no messages"
    if network.recurrent == "none":
        yield "network", ("recurrent_size",), "network.recurrent is 'none'"
    kind = f"network.kind is {network.kind!r}"
    if ":" in network.kind:
        yield "network", ("hidden_sizes",), f"{kind}, which takes network.kwargs"
    else:
        yield "network", ("kwargs",), kind
        # Environments other than plain Atari may have vectors beside their images, which an mlp reads.
        if network.kind.startswith("cnn") and environment.is_atari and not environment.wrappers:
            yield "network", ("hidden_sizes",), kind
