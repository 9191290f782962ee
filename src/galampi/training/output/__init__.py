"""Output of a job: rows of the results, job.h5, the progress line, and the final summary."""
