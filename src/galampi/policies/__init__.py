"""Evaluates, verifies, films, exports and loads stored policies, without MPI.

`stored_policy` reads a policy from the checkpoints of a run, without torch.
"""
