"""Saves the checkpoints of ranks, and resumes from them. `results.checkpoint` defines their contents."""
