"""Jobs as earlier releases stored them."""

from galampi.job import dump_job

SINCE_1_0 = (
    "version",
    "center_rewards",
    "initial_action_std",
    "initial_bias_std",
    "cut_last_rollout",
    "rollout_doublings",
    "warm_up_messages",
    "warm_up_updates",
    "decay_after_env_steps",
    "against",
    "rounds",
)
OF_1_0 = "own_process template_folder scratch_folder amplify_faint_images min_value_lambda soap_value_factor repeatable"


def dump_without(job, *names):
    return "".join(line for line in dump_job(job).splitlines(keepends=True) if line.partition(" = ")[0] not in names)


def dump_as_0_1(job, *without):
    return "version = 0\n" + dump_without(job, *SINCE_1_0, *OF_1_0.split(), *without)
