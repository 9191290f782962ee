#!/usr/bin/env bash
# Train until the run is finished, however often Slurm interrupts it:
#
#   sbatch [SBATCH OPTIONS] slurm/requeue.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
# After a time limit, a preemption, a lost node or a killed process, the job returns to the queue under its own number and
# continues the run in the same folder; the ranks save before, if there is time. After scancel they save, and the job ends.
# scancel --signal only sends a signal, so the job saves and returns to the queue. Each start appends to the same log.
# To continue a run that ended early, submit it again with the same folder.
#
#SBATCH --job-name=galampi
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators; 2 or more share a GPU badly without MPS
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank, for its simulators and its network
#SBATCH --time=04:00:00           # CHANGE: limit of each start; the job is requeued until the run is finished
#SBATCH --signal=B:USR1@120       # CHANGE: seconds before the time limit at which saving starts
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
# Also, as your site wants them: --account, --partition, --mem-per-cpu=2G, --gres=gpu:1
: "${SLURM_JOB_ID:?no job of Slurm; submit this file with sbatch}"
trap 'export GALAMPI_TOLD=1' USR1 TERM # Remember a signal that comes during the set-up.

# CHANGE: modules and virtual environment of your site. Default: the environment of sbatch, else the one `make` creates.
# shellcheck source=/dev/null
command -v galampi >/dev/null || source .venv-mpich/bin/activate || exit 2
# CHANGE, unless options of `galampi submit` set them:
#   export GALAMPI_MPI=pmix          # PMI type of srun: pmix for Open MPI [pmi2, for MPICH]
#   export GALAMPI_LAUNCHER=mpirun   # if srun has no such type [srun]
#   export GALAMPI_SIGNAL=USR2       # if a library takes USR1 for itself
#   export GALAMPI_MAX_RESTARTS=50   # [20]
export SLURM_EXPORT_ENV=ALL # Pass all this to the ranks, also if sbatch exported nothing.

trap '' USR1 TERM # They would end Python before it can catch them.
exec python -m galampi.launch.requeue "$@"
