"""The program of `slurm/requeue.sbatch`: trains once, and returns the job to the queue unless the run has ended.

It needs only the standard library, so it starts at once, and works outside the container of the ranks.
"""
