"""Training. `whole_job.train` runs a job: `setup` creates a rank, `loop` trains it, and `ending` ends the job."""

from galampi import exit_codes
from galampi.training.folder_lock import Resume
from galampi.training.monitor import Progress
from galampi.training.output.final_summary import Outcome, describe_outcome
from galampi.training.whole_job import train

__all__ = ["PARTIAL_CODE", "Outcome", "Progress", "Resume", "describe_outcome", "train"]

PARTIAL_CODE = exit_codes.PARTIAL
