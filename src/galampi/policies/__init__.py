"""Evaluates, verifies, exports and loads stored policies, and records videos of them, without MPI.

`stored_policy` reads a policy from the checkpoints of a run, without torch.
"""
