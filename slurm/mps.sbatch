#!/usr/bin/env bash
# Train with several ranks on each GPU through NVIDIA's Multi-Process Service, so that they compute side by side:
#
#   sbatch [SBATCH OPTIONS] slurm/mps.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
#SBATCH --job-name=galampi
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=4       # CHANGE: ranks that share each node's GPUs
#SBATCH --cpus-per-task=4         # CHANGE: cores of a rank, for its simulators
#SBATCH --gres=gpu:1              # of the node: --gpus-per-task would give each rank one of its own
#SBATCH --time=04:00:00           # CHANGE
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
: "${SLURM_JOB_ID:?no job of Slurm; submit this file with sbatch}"
export SLURM_GPU_BIND=none # The first rank of a node starts MPS for all its GPUs.
set -- "${1:-cartpole-a2c}" "${2:-runs/galampi-$SLURM_JOB_ID}" --device cuda-mps "${@:3}"
exec bash "${GALAMPI_SLURM:-slurm}/requeue.sbatch" "$@"
