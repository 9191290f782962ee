"""Imported by the fork server of the workers alone: lets it outlive the signals that stop a job.

Slurm signals every process of a job. Without the fork server, a rank cannot tell whether its workers still run, and
would kill them before their simulators are closed.
"""

from galampi.runtime.stop_signals import leave_stop_signals_to_rank

leave_stop_signals_to_rank()
