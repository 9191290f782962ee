"""The model learner, which fits a model of the plant and trains the policy by gradients through that model."""
