"""Settings of one learner in the job of another: when they are dropped, and how they are refused."""

from typing import Any

from galampi.job.learner_settings import PRESETS, LearnerSettings, all_settings_classes, settings_class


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
