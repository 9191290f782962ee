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
export SLURM_EXPORT_ENV=ALL # to the job's steps, also if sbatch exported nothing
# The signal to save may come while MPS starts; requeue.sbatch then handles it.
trap 'export GALAMPI_TOLD=1' USR1 TERM
if ! command -v nvidia-cuda-mps-control >/dev/null; then
    echo "MPS is not available on $(hostname): nvidia-cuda-mps-control is missing; load CUDA, or use requeue.sbatch" >&2
    exit 2
fi
# UNIX sockets and named pipes, so local to the node; the same on all nodes. Each restart has its own folder, because the
# socket of a killed daemon stays, and would look like a daemon that is ready.
export CUDA_MPS_PIPE_DIRECTORY=/tmp/mps-$SLURM_JOB_ID/${SLURM_RESTART_COUNT:-0}
export CUDA_MPS_LOG_DIRECTORY=$CUDA_MPS_PIPE_DIRECTORY/log
# Start one daemon on each node, in the foreground of its own step, so that it ends with the job. It gets the job's GPUs by
# UUID and renumbers them, so the ranks start without CUDA_VISIBLE_DEVICES: Slurm's numbers would be wrong for them.
# Slurm signals every process of a step, but the ranks need MPS until they have saved. So the daemon and its servers start
# with those signals blocked, and TERM becomes the command `quit`, which waits for all clients.
blocked='import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2])
os.execvp(sys.argv[1], sys.argv[1:])'
# shellcheck disable=SC2016 # it expands on the node
srun --overlap --ntasks="$SLURM_NNODES" --ntasks-per-node=1 --gpu-bind=none bash -c '
    trap "" USR1 USR2
    mkdir -p "$CUDA_MPS_LOG_DIRECTORY"
    gpus=${CUDA_VISIBLE_DEVICES:-}
    if [[ $gpus != *-* ]]; then
        if ! gpus=$(nvidia-smi ${gpus:+"--id=$gpus"} --query-gpu=uuid --format=csv,noheader); then
            echo "nvidia-smi failed on $(hostname): $gpus" >&2 # it writes its errors to stdout
            exit 1
        fi
    fi
    export CUDA_VISIBLE_DEVICES=${gpus//[[:space:]]/,}
    echo "$CUDA_VISIBLE_DEVICES" >"$CUDA_MPS_PIPE_DIRECTORY/gpus"
    python3 -c "$1" nvidia-cuda-mps-control -f &
    trap : TERM
    wait && exit
    trap "" TERM
    echo quit | nvidia-cuda-mps-control
    wait' mps "$blocked" &
# shellcheck disable=SC2016 # it expands on the node
srun --overlap --ntasks="$SLURM_NNODES" --ntasks-per-node=1 --gpu-bind=none bash -c '
    for ((i = 0; i < 100; i++)); do
        if [[ -e $CUDA_MPS_PIPE_DIRECTORY/control ]]; then exit; fi
        sleep 0.2
    done
    echo "MPS did not start on $(hostname) within 20 s; its log is in $CUDA_MPS_LOG_DIRECTORY there" >&2
    exit 1' || [[ -n ${GALAMPI_TOLD:-} ]] || exit 2
# A rank may use twice its share of a GPU, because the ranks do not all compute at the same time.
IFS=, read -ra gpus <"$CUDA_MPS_PIPE_DIRECTORY/gpus"
ranks_per_gpu=$(((${SLURM_NTASKS_PER_NODE:-4} - 1) / (${#gpus[@]} ? ${#gpus[@]} : 1) + 1))
export CUDA_MPS_ACTIVE_THREAD_PERCENTAGE=$((ranks_per_gpu > 2 ? 200 / ranks_per_gpu : 100))
export SLURM_GPU_BIND=none SLURM_OVERLAP=1 GALAMPI_MPS=1
# Without --device cuda, ranks that find no GPU would train on the processor.
set -- "${1:-cartpole}" "${2:-runs/galampi-$SLURM_JOB_ID}" --device cuda "${@:3}"
exec bash "${GALAMPI_SLURM:-slurm}/requeue.sbatch" "$@"
