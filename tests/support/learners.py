"""A learner with the simulators of a job, in one process."""

from galampi.environments import make_simulators
from galampi.job import import_modules
from galampi.learning import Learner, RolloutCollector


def start_learner(job):
    import_modules(job)
    simulators = make_simulators(job.environment, seed=1, num_threads=1, life_ends_return="auto")
    learner = Learner(
        job,
        simulators.single_observation_space,
        simulators.single_action_space,
        total_simulators=16,
        seed=1,
        action_seed=1,
        device="cpu",
        precision="float32",
    )
    return learner, RolloutCollector(job, simulators, learner.policy)
