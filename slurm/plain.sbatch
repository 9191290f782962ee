#!/usr/bin/env bash
# Train once, within the time limit:
#
#   sbatch [SBATCH OPTIONS] slurm/plain.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
#SBATCH --job-name=galampi
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank
#SBATCH --time=01:00:00           # CHANGE
#SBATCH --signal=USR1@120         # to the ranks, 120 s before the time limit: they save and end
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

# CHANGE: pmi2 for MPICH, pmix for Open MPI (submit --mpi pmix). A Cray keeps its site's default.
[[ ${SLURM_MPI_TYPE:-$(scontrol show config 2>/dev/null | grep ^MpiDefault)} != *cray_shasta ]] || : "${GALAMPI_MPI:=cray_shasta}"
exec srun "--mpi=${GALAMPI_MPI:-pmi2}" "--cpus-per-task=${SLURM_CPUS_PER_TASK:-1}" --kill-on-bad-exit \
    python -m galampi train "$job" --out "$out" --resume=auto "$@"
