#!/usr/bin/env bash
# Train several games, each with several seeds, as a job array; each task is requeued until its run is finished:
#
#   sbatch --array=0-5 [SBATCH OPTIONS] slurm/array.sbatch [NUM_SEEDS [FOLDER [JOB ...]]]
#
# The range of --array is 0 to (games x seeds - 1). `python -m galampi submit --sweep` does this and more.
#
#SBATCH --job-name=galampi
#SBATCH --array=0-2%10            # CHANGE: games x seeds - 1; and at most 10 at once
#SBATCH --nodes=1                 # CHANGE: size of each
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank
#SBATCH --time=04:00:00           # CHANGE
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%A_%a.log
: "${SLURM_ARRAY_TASK_ID:?no task of a job array; submit this file with sbatch}"
num_seeds=${1:-3}
folder=${2:-runs/galampi-$SLURM_ARRAY_JOB_ID}
shift $(($# < 2 ? $# : 2))
(($#)) || set -- cartpole-a2c # CHANGE: the games
games=("$@")
game=${games[SLURM_ARRAY_TASK_ID / num_seeds]:?"--array goes beyond games x seeds"}
seed=$((SLURM_ARRAY_TASK_ID % num_seeds + 1))
run=$folder/$(basename "$game" .toml)_seed-$seed
exec bash "${GALAMPI_SLURM:-slurm}/requeue.sbatch" "$game" "$run" --seed "$seed"
