"""The parts of all off-policy learners: their form, the replay buffer, and the steps that are due on it."""
