"""Training. `whole_job.train` runs a job: `setup` creates a rank, `loop` trains it, and `ending` ends the job."""

from galampi.training.monitor import Progress
from galampi.training.output.final_summary import Outcome
from galampi.training.whole_job import train

__all__ = ["Outcome", "Progress", "train"]
