#!/usr/bin/env bash
# Train with the mpirun that came with the MPI wheel; Slurm and MPI need not know each other's PMI:
#
#   sbatch [SBATCH OPTIONS] slurm/mpirun.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
#SBATCH --job-name=galampi
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank
#SBATCH --time=01:00:00           # CHANGE
#SBATCH --signal=B:USR1@120       # to mpirun, 120 s before the time limit: it tells the ranks, they save and end
#SBATCH --output=%x-%j.log
: "${SLURM_JOB_ID:?no job of Slurm; submit this file with sbatch}"
job=${1:-cartpole-a2c}
out=${2:-runs/galampi-$SLURM_JOB_ID}
shift $(($# < 2 ? $# : 2))
# Pass the environment of this shell to the job's steps, also if sbatch exported nothing.
export SLURM_EXPORT_ENV=ALL

# CHANGE: modules and virtual environment of your site. Default: the environment of sbatch, else the one `make` creates.
# shellcheck source=/dev/null
command -v galampi >/dev/null || source .venv-mpich/bin/activate || exit 2

# Binding would give a rank one core; what a rank may use is what Slurm gave the job.
exec mpirun -n "${SLURM_NTASKS:-$SLURM_NNODES}" --bind-to none python -m galampi train "$job" --out "$out" --resume=auto "$@"
