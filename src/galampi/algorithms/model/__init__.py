"""The model learner is model-based: it fits a model of the plant, and trains the policy by gradients through it."""
