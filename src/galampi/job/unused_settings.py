"""Finds the settings of a job that do nothing, such as those of another learner. They are dropped or refused."""

from collections.abc import Iterator
from typing import Any

from galampi.job.learner_settings import PRESETS, LearnerSettings, all_settings_classes, settings_class
from galampi.job.settings import ATARI_FIELDS, GossipSettings, Job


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
    if not environment.is_atari:
        reason = f"environment.id is {environment.id!r}, which is not an Atari game"
        yield "environment", ATARI_FIELDS, reason
    elif not (any(task.kwargs for task in environment.each_task) or environment.wrappers or environment.observe_task):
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
    if not gossip.traits.gossips:
        of_messages = "topology", "peers", "every", "match_allreduce", "weight_floor", "delay_updates"
        yield (*of_messages, "drop_probability"), f"{method}, which sends no messages"
    elif gossip.repeatable:
        yield ("delay_updates",), "gossip.repeatable delays every message by one optimizer step"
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
