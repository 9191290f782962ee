#!/usr/bin/env bash
# Train until the run is finished, however often Slurm interrupts it:
#
#   sbatch [SBATCH OPTIONS] slurm/requeue.sbatch [JOB [RUN_FOLDER [--section.key VALUE ...]]]
#
# After a time limit, a preemption, scancel, scontrol requeue, a lost node or a killed process, the job returns to the queue
# under its own number and continues the run in the same folder; the ranks save before, if there is time. To end the job for
# good, scancel it once more while it waits. To continue a run that ended early, submit it again with the same folder.
#
#SBATCH --job-name=galampi
#SBATCH --nodes=1                 # CHANGE: size of the job
#SBATCH --ntasks-per-node=2       # CHANGE: ranks a node, each with its simulators; 2 or more share a GPU badly without MPS
#SBATCH --cpus-per-task=1         # CHANGE: cores of a rank, for its emulators and its network
#SBATCH --time=04:00:00           # CHANGE: limit of each start; the job is requeued until the run is finished
#SBATCH --signal=B:USR1@120       # CHANGE: seconds before the time limit at which saving starts
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
# Also, as your site wants them: --account, --partition, --gres=gpu:1
set -u
: "${SLURM_JOB_ID:?no job of Slurm; submit this file with sbatch}"
job=${1:-cartpole}
out=${2:-runs/galampi-$SLURM_JOB_ID}
shift $(($# < 2 ? $# : 2))
max_restarts=${GALAMPI_MAX_RESTARTS:-20}
save_signal=${GALAMPI_SIGNAL:-USR1} # CHANGE to USR2 where a library takes USR1 for itself
# `i/n` for job i of a chain of n (submit --chain). Each waits for the end of the previous job, and none is requeued.
chain=${GALAMPI_CHAIN:-}
# A batch file that calls this one may have received the signal to save already.
launcher='' signalled=${GALAMPI_TOLD:-} noticed_s='' queued=''
# A job that is submitted from inside this one must not inherit these.
unset GALAMPI_CHAIN GALAMPI_TOLD

# Pass the environment of this shell to the job's steps, also if sbatch exported nothing.
export SLURM_EXPORT_ENV=ALL
# CHANGE: components of Open MPI's windows. Tested without the one for UCX; empty allows all.
export OMPI_MCA_osc=${OMPI_MCA_osc-^ucx}

# One task of an array has the array's own number, and a requeue by that number would requeue all tasks. A job submitted from
# inside a task inherits the variables of the array and the restart count, so only Slurm itself knows the count.
self=$SLURM_JOB_ID
if [[ $self == "${SLURM_ARRAY_JOB_ID:-}" ]]; then self+=_$SLURM_ARRAY_TASK_ID; fi
restarts=${SLURM_RESTART_COUNT:-0}

say() { echo "[$(date +%FT%T)] job $self, restart $restarts of at most $max_restarts: $*"; }
job_field() { SLURM_TIME_FORMAT=standard scontrol --oneliner show job "$self" 2>/dev/null | sed -n "s/.* $1=\([^ ]*\).*/\1/p"; }
requeue() {
    local refusals=0
    if [[ -n $queued ]]; then return 0; fi
    if ((restarts >= max_restarts)); then
        say "given up; $out is not finished"
        return 1
    fi
    queued=1 # Set first, because Slurm may send TERM during the requeue.
    if [[ -n $chain ]]; then
        say "the next job of the chain goes on"
        return 0
    fi
    say "back to the queue"
    until scontrol requeue "$self"; do
        # Wait for a controller that does not answer. One that answers may still be busy with this job.
        if scontrol ping | grep -qw UP && ((++refusals == 3)); then
            say "Slurm does not take it back: submit it again with the same folder, or with --chain"
            queued=''
            return 1
        fi
        sleep 5
    done
}
save() {
    signalled=1
    if [[ -n $launcher ]]; then kill -s "$save_signal" "$launcher" 2>/dev/null; fi
}
# Set early, because an untrapped signal would end this shell.
trap 'noticed_s=${noticed_s:-$SECONDS}; save' USR1
# Slurm sends TERM when the job ends. It may kill the job before the ranks have saved, so requeue at once.
trap 'save; requeue' TERM
if [[ -n $chain ]]; then
    restarts=$((${chain%/*} - 1)) max_restarts=$((${chain#*/} - 1))
else
    restarts=$(job_field Restarts)
    restarts=${restarts:-${SLURM_RESTART_COUNT:-0}}
fi

# CHANGE: modules and virtual environment of your site. Default: the environment of sbatch, else the one `make` creates.
# shellcheck source=/dev/null
command -v galampi >/dev/null || source .venv-mpich/bin/activate || exit 2

# CHANGE: launcher. srun needs the PMI type of the MPI library (MPICH: pmi2, Open MPI: pmix); mpirun needs none.
# A Cray keeps its site's default.
[[ ${SLURM_MPI_TYPE:-$(scontrol show config 2>/dev/null | grep ^MpiDefault)} != *cray_shasta ]] || : "${GALAMPI_MPI:=cray_shasta}"
case ${GALAMPI_LAUNCHER:-srun} in
mpirun)
    launch=(mpirun -n "${SLURM_NTASKS:-$SLURM_NNODES}" --bind-to none)
    # MPICH's mpirun forwards USR1, TERM and INT to the ranks, but USR2 kills it.
    if [[ $save_signal == USR2 && $(mpirun --version) == HYDRA* ]]; then save_signal=TERM; fi
    ;;
*) launch=(srun "--mpi=${GALAMPI_MPI:-pmi2}" "--cpus-per-task=${SLURM_CPUS_PER_TASK:-1}" --kill-on-bad-exit) ;;
esac
if [[ -n ${GALAMPI_MPS:-} ]]; then
    # The MPS daemon (mps.sbatch) renumbers its GPUs, so the numbers that Slurm sets for each step are wrong for the ranks.
    # GALAMPI_GPUS names the GPUs whose energy is measured.
    # shellcheck disable=SC2016 # it expands on the nodes
    launch+=(bash -c 'export GALAMPI_GPUS=$(<"$CUDA_MPS_PIPE_DIRECTORY/gpus"); unset CUDA_VISIBLE_DEVICES; exec "$@"' rank)
fi

if ((restarts > max_restarts)); then
    say "given up; $out is not finished"
    exit 1
fi
if [[ -n $chain ]] && ((restarts > 0)); then
    # An earlier job of the chain may have finished the run, or failed with an error that would come again.
    python -m galampi status "$out"
    case $? in 0) exit 0 ;; 1) exit 1 ;; esac
fi

# MPICH names its shared memory after the job's number, which a requeue keeps. Files of a killed start would break this one,
# so remove those that no process maps.
# shellcheck disable=SC2016 # it expands on the nodes
((restarts == 0)) || srun --mpi=none "--ntasks=$SLURM_NNODES" --ntasks-per-node=1 bash -c '
    for file in /dev/shm/mpich_shm_*; do
        if [[ -O $file ]] && ! grep -qsF "$file" /proc/[0-9]*/maps; then rm -f "$file"; fi
    done'

if [[ -e $out/job.h5 ]]; then
    # Ranks on a node that Slurm has lost may still be writing: flock returns 1. Other codes mean a file system without
    # locks, on which `train` works too.
    flock --timeout 60 "$out/lock" true
    if (($? == 1)); then
        say "$out is still in use"
        if ((restarts == 0)); then exit 2; fi
        requeue || exit 3
        exit 0
    fi
    train=(--out "$out" --resume "$@")
else
    train=("$job" --out "$out" "$@")
fi

# Warn if the job trained for a shorter time than it reserves for saving: every restart would do the same. More than an
# hour before the limit, the signal was no notice of it.
say_if_short() {
    local end left
    end=$(job_field EndTime)
    if [[ -z $noticed_s || $(job_field PreemptTime) == [0-9]* || $end != [0-9]* ]]; then return; fi
    left=$(($(date --date="$end" +%s) - $(date +%s) + SECONDS - noticed_s))
    if ((noticed_s < left && left <= 3600)); then
        say "signalled to save after $noticed_s s, $left s before the time limit: more --time, or less notice (--signal)?"
    fi
}
if [[ -n $signalled ]]; then
    say "interrupted before it began"
    say_if_short
    requeue || exit 3
    exit 0
fi
version() { stat --format='%i %z' "$out/job.h5" 2>/dev/null; }
before=$(version)
say "${launch[*]} python -m galampi train ${train[*]}"
log=/proc/$$/fd/2 log_from=1
if [[ -f $log ]]; then log_from=$(($(stat --dereference --format=%s "$log") + 1)); fi
"${launch[@]}" python -m galampi train "${train[@]}" &
launcher=$!
if [[ -n $signalled ]]; then save; fi # The signal came after the check above.
# A trapped signal interrupts `wait`.
until wait "$launcher"; code=$?; ! kill -0 "$launcher" 2>/dev/null; do :; done

# The status of the run decides, not the exit code: a launcher may return 0 after its ranks were signalled.
python -m galampi status "$out"
status=$?
case $status in
0) exit 0 ;;
3) reason="saved" ;;
*)
    reason=''
    # On a full disk the ranks cannot record why they failed, and would fail again.
    if [[ -d $out ]] && ! (head -c 1M /dev/zero >"$out/.room") 2>/dev/null; then
        rm -f "$out/.room"
        say "$out cannot be written, its disk is full perhaps; submit it again, with the same folder, when there is room"
        exit 1
    fi
    rm -f "$out/.room"
    ;;
esac
# If a step ran out of memory, Slurm writes that to the log, and srun returns 1 as after any error. Ranks of mpirun belong to
# the control group of this shell, which counts such kills.
memory_ran_out() {
    if [[ -f $log ]] && tail -c "+$log_from" "$log" |
        grep -Eq 'oom.kill event|: Out Of Memory|[Ee]xceeded (job|step) memory limit'; then return 0; fi
    sed -n -e 's|^[0-9]*:memory:\(.*\)|/sys/fs/cgroup/memory\1/memory.oom_control|p' \
        -e 's|^0::\(.*\)|/sys/fs/cgroup\1/memory.events|p' /proc/self/cgroup |
        xargs --delimiter='\n' grep -qs '^oom_kill [1-9]'
}
memory=''
if memory_ran_out; then memory="; there was not enough memory (--mem, --mem-per-cpu)"; fi
# If job.h5 has not changed, this start did not get as far as training.
if [[ $(version) == "$before" ]]; then
    reason=''
    # The run started before, so the cause is MPI or the node and not the program. Code 2 is a mistake of the user.
    if ((restarts > 0 && code != 2)); then reason="could not start again (exit code $code)"; fi
elif [[ -z $reason ]]; then
    # KILL ended the launcher or a rank: too little memory, or a user. MPICH's mpirun returns 9. After an error in one rank
    # the others are killed too, but then the run is marked as failed (status 1).
    if [[ -n $memory ]] || ((status != 1 && (code == 137 || code == 9))); then reason="killed"; fi
fi
if [[ -z $reason && -n $signalled ]]; then reason="interrupted before it could save"; fi
# At a preemption Slurm signals the ranks but not this shell.
if [[ -z $reason && $(job_field PreemptTime) == [0-9]* ]]; then reason="preempted"; fi
# A launcher may return 0 after an error in a rank too, which has then marked the run as failed.
if ((status == 1 && code == 0)); then code=1; fi
if [[ -z $reason && -n $before ]] && ((code == 0 && status == 3)); then
    say "nothing was trained: $out has used up the budget of this job"
    exit 0
fi
if [[ -z $reason ]] && ((code == 0)); then reason="lost without an error"; fi
# Slurm notices a lost node after minutes. The ranks on the other nodes may have failed long before.
if [[ -z $reason ]] && ((SLURM_NNODES > 1)) &&
    ! timeout 60 srun --overlap --mpi=none "--ntasks=$SLURM_NNODES" --ntasks-per-node=1 true; then
    reason="a node does not answer"
fi
if [[ -z $reason ]]; then
    say "failed with exit code $code$memory"
    python -m galampi status --failed "$out"
    exit "$code"
fi
say "$reason$memory"
say_if_short
requeue || exit 3
