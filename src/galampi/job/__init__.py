"""The Job: all settings of a run. Imports neither MPI nor torch, so that login nodes read jobs at once.

Mistakes in a job are raised as JobError, and other mistakes, as in modules that it names, as UserError.
"""

from galampi.job.environment_settings import EnvironmentSettings, Wrapper
from galampi.job.error_messages import describe_allowed_values, did_you_mean, find_meant
from galampi.job.learner_settings import describe_updates, resolve_presets
from galampi.job.parsing import dump_job, load_job, parse_job, read_toml, setting_to_toml, tuples_to_lists
from galampi.job.section import Tag
from galampi.job.setting_keys import (
    are_equal,
    changed_settings,
    first_difference,
    flatten_settings,
    is_among,
    setting_fields,
    tagged_settings,
    take_stored_settings,
)
from galampi.job.settings import GossipSettings, Job, NetworkSettings, ResolvedJob
from galampi.job.shipped_files import find_job, shipped_jobs
from galampi.job.user_modules import (
    describe_error,
    find_modules,
    hash_imported_modules,
    import_module,
    import_modules,
    import_recorded_modules,
    named_modules,
)
