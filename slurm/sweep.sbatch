#!/usr/bin/env bash
# Train the runs of a sweep that `python -m galampi submit JOB --sweep KEY=A,B,C` has laid out, one in each task of an array:
#
#   sbatch --array=0-17 [SBATCH OPTIONS] slurm/sweep.sbatch FOLDER [OFFSET [BATCH_FILE]]
#
# Task i trains FOLDER/jobs/(OFFSET + i)-NAME.toml into FOLDER/NAME with BATCH_FILE [requeue.sbatch], whose own #SBATCH
# lines have no effect. Options of `submit` override these:
#
#SBATCH --nodes=1                 # CHANGE: size of each run
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank
#SBATCH --time=04:00:00           # CHANGE: limit of each start; the job is requeued until the run is finished
#SBATCH --signal=B:USR1@120       # CHANGE: seconds before the time limit at which saving starts
#SBATCH --requeue
#SBATCH --open-mode=append
# Also, as your site wants them: --account, --partition, --gres=gpu:1
: "${SLURM_ARRAY_TASK_ID:?no task of a job array; submit this file with sbatch --array}"
folder=${1:?"is the folder of a sweep, and is missing"}
jobs=("$folder/jobs/$((${2:-0} + SLURM_ARRAY_TASK_ID))"-*.toml)
name=$(basename "${jobs[0]}" .toml)
exec bash "${3:-${GALAMPI_SLURM:-slurm}/requeue.sbatch}" "${jobs[0]}" "$folder/${name#*-}"
