#!/usr/bin/env bash
# Train on idle nodes, and leave them when another job preempts this one:
#
#   sbatch [SBATCH OPTIONS] slurm/preempt.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
# Ask your site whether preempted jobs get a grace time and a signal (scontrol show config | grep -i preempt). Without them
# the run continues from its last checkpoint, so save often.
#
#SBATCH --job-name=galampi
#SBATCH --partition=low           # CHANGE: the partition, or --qos, whose jobs are preempted
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=2       # CHANGE: ranks per node, each with its simulators
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank
#SBATCH --time=00:30:00           # CHANGE: short jobs find gaps
#SBATCH --signal=B:USR1@60        # before the time limit, and at preemption under preempt_send_user_signal
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
: "${SLURM_JOB_ID:?no job of Slurm; submit this file with sbatch}"
export GALAMPI_MAX_RESTARTS=${GALAMPI_MAX_RESTARTS:-200}
job=${1:-cartpole-a2c}
often=(--checkpoint.every_updates 1000)
# Keep a smaller number from the job file. Of two options the last one counts, so the command line overrides both.
every=$(awk '
    { gsub(/[ \t\r"]/, "") }
    /^\[/ { table = $0; gsub(/[][]|#.*/, "", table); next }
    (table == "checkpoint" && match($0, /^every_updates=[0-9_]+/)) ||
    (table == "" && (match($0, /^checkpoint\.every_updates=[0-9_]+/) ||
        ($0 ~ /^checkpoint=/ && match($0, /[{,]every_updates=[0-9_]+/)))) {
        number = substr($0, RSTART, RLENGTH); sub(/.*=/, "", number); print number; exit
    }' 2>/dev/null <"$job")
if [[ -n $every && ${every//_/} -lt 1000 ]]; then often=(); fi
set -- "$job" "${2:-runs/galampi-$SLURM_JOB_ID}" ${often[@]+"${often[@]}"} "${@:3}"
exec bash "${GALAMPI_SLURM:-slurm}/requeue.sbatch" "$@"
