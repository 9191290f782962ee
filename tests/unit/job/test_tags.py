"""Each field says whether it defines the policy or the task, and whether a resume may change it."""

import pytest

from galampi.job import Tag, is_among, tagged_settings
from galampi.job.learner_settings import LearnerSettings, all_settings_classes, settings_class


def test_tag_of_a_table_holds_for_its_settings():
    assert {"network.kind", "network.kwargs", "environment.scale_actions"} <= set(tagged_settings(Tag.POLICY))


def test_setting_includes_its_entries_but_not_settings_with_a_longer_name():
    assert is_among("environment.kwargs.mass", ["environment.kwargs"])
    assert not is_among("learner.learning_rate_scaling", ["learner.learning_rate"])


@pytest.mark.parametrize("tag", Tag)
@pytest.mark.parametrize("learner", [*all_settings_classes(), settings_class({"preset": "my:Learner"})])
def test_learner_keeps_the_tags_of_the_fields_that_it_redefines(learner, tag):
    assert set(tagged_settings(tag, LearnerSettings)) <= set(tagged_settings(tag, learner))
