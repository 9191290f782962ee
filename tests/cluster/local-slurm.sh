#!/usr/bin/env bash
# A Slurm cluster of virtual nodes on this machine, for the tests beside it.
#
#   local-slurm.sh install   install Slurm (Debian, Ubuntu; root)
#   local-slurm.sh start     start munged, slurmctld and one slurmd for each node, unless they already run
#   local-slurm.sh stop      cancel every job and stop the daemons of this cluster only
#   local-slurm.sh status    list the daemons; exit code 0 if all of them run
#   local-slurm.sh notice on|off
#                            send preempted jobs the signal they requested, or not (the default)
#   local-slurm.sh node NAME kill|start
#                            kill all processes of a node as a power cut does, or start the node again
#
# LOCAL_SLURM_HOSTS=PREFIX puts the nodes on simulated hosts of tests/support/hosts.py: node n1 on PREFIX1, and so on.
# The controller runs on the last host; start and use the cluster there. LOCAL_SLURM_NODES is the number of nodes [8].
# With LOCAL_SLURM_BINDS=1 each node has all cores of this machine, and binds tasks to them; otherwise it has one.
# LOCAL_SLURM_DIR holds the cluster's files [/tmp/galampi-slurm]; LOCAL_SLURM_PORT is its first port [17300].
# Use the cluster with SLURM_CONF=$LOCAL_SLURM_DIR/slurm.conf. Partitions: main; low, whose jobs high preempts;
# lowest, whose jobs high cancels without a grace time.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

here=$(dirname -- "$(realpath -- "$0")")
root=$(realpath -m -- "${LOCAL_SLURM_DIR:-/tmp/galampi-slurm}")
port=${LOCAL_SLURM_PORT:-17300}
nodes=${LOCAL_SLURM_NODES:-8}
hosts=${LOCAL_SLURM_HOSTS:-}
cpus=8 # per node; the machine may have fewer
binding=none
if [[ -n ${LOCAL_SLURM_BINDS:-} ]]; then cpus=$(nproc --all) binding=affinity; fi
export SLURM_CONF=$root/slurm.conf

fail() {
    echo "local-slurm: $*" >&2
    exit 1
}

# Print the pid of a daemon if it is alive and its command line names this cluster's folder.
pid_of() {
    local pid
    pid=$(cat "$root/run/$1.pid" 2>/dev/null) && [[ -r /proc/$pid/cmdline ]] &&
        grep -qzF "$root/" "/proc/$pid/cmdline" && echo "$pid"
}

daemons() {
    local i
    echo slurmctld
    for ((i = 1; i <= nodes; i++)); do echo "slurmd.n$i"; done
    echo munged
}

configure() {
    local host gres="" address=127.0.0.1 own_address="NodeHostname=localhost NodeAddr=127.0.0.1"
    local communication="CommunicationParameters=NoCtldInAddrAny,NoInAddrAny"
    local silence=15
    host=$(hostname -s)
    if [[ -n $hosts ]]; then
        address=10.77.0.$((nodes + 1))
        own_address="NodeHostname=${hosts}[1-$nodes] NodeAddr=10.77.0.[1-$nodes]"
        communication=""
        silence=300 # the usual timeout of real clusters, because tests cut links for a while
        # Otherwise slurmd looks for control groups, which simulated hosts cannot see. This cluster does not use them.
        echo CgroupPlugin=cgroup/v1 >"$root/cgroup.conf"
    fi
    # Newer versions ask systemd for a control group.
    if (($(slurmd -V | grep -oE '[0-9]+' | head -n 1) >= 24)); then echo CgroupPlugin=disabled >"$root/cgroup.conf"; fi
    rm -f "$root/gres.conf"
    rm -rf "${root:?}/dev" && mkdir "$root/dev"
    printf '#!/bin/bash\nexport LOCAL_SLURM_DIR=%q\nexec bash %q end-job\n' "$root" "$here/local-slurm.sh" >"$root/epilog"
    chmod +x "$root/epilog"
    # A fake GPU: slurmd only needs a device file, so this file has the device numbers of /dev/null.
    if mknod "$root/dev/nvidia0" c 1 3 2>/dev/null; then
        echo "Name=gpu File=$root/dev/nvidia0" >"$root/gres.conf"
        gres="Gres=gpu:1"
    fi
    cat >"$SLURM_CONF" <<CONF
ClusterName=galampi
# MPICH under srun names its shared memory after the job id, so ids must differ between starts of the cluster.
FirstJobId=$((RANDOM + 100))
SlurmctldHost=$host($address)
SlurmctldPort=$port
SlurmUser=root
SlurmdUser=root
$communication
# A requeued job waits for cred_expire seconds, by default 120, before it may start again.
AuthInfo=socket=$root/munge/socket,cred_expire=5
StateSaveLocation=$root/state
SlurmdSpoolDir=$root/spool/%n
TmpFS=$root/tmp/%n
SlurmctldPidFile=$root/run/slurmctld.pid
SlurmdPidFile=$root/run/slurmd.%n.pid
SlurmctldLogFile=$root/log/slurmctld.log
SlurmdLogFile=$root/log/slurmd.%n.log
ProctrackType=proctrack/linuxproc
# linuxproc follows parent pids and loses processes that start a new session, as the children of Hydra's mpirun do.
# Real clusters track every process by control groups; here an epilog kills the lost processes.
Epilog=$root/epilog
TaskPlugin=task/$binding
SwitchType=switch/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
ReturnToService=2
SlurmdTimeout=$silence
InactiveLimit=0
KillWait=15
JobRequeue=1
OverTimeLimit=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SchedulerParameters=batch_sched_delay=0,sched_interval=1,sched_min_interval=0,bf_interval=1
AccountingStorageType=accounting_storage/none
JobAcctGatherType=jobacct_gather/none
${gres:+GresTypes=gpu}
NodeName=n[1-$nodes] $own_address Port=[$((port + 1))-$((port + nodes))] CPUs=$cpus RealMemory=4000 $gres
PartitionName=main Nodes=ALL Default=YES MaxTime=1-0 DefaultTime=10 PriorityTier=1 PreemptMode=OFF
PartitionName=low Nodes=ALL MaxTime=1-0 DefaultTime=10 PriorityTier=1 GraceTime=12
PartitionName=lowest Nodes=ALL MaxTime=1-0 DefaultTime=10 PriorityTier=1 PreemptMode=CANCEL
PartitionName=high Nodes=ALL MaxTime=1-0 DefaultTime=10 PriorityTier=9 PreemptMode=OFF
CONF
}

start_node() {
    mkdir -p "$root/spool/$1" "$root/tmp/$1"
    chmod 1777 "$root/tmp/$1"
    local -a where=()
    if [[ -n $hosts ]]; then
        where=(ip netns exec "$hosts${1#n}" unshare --uts
            sh -c "hostname $hosts${1#n} && exec \"\$@\"" --)
    fi
    # Pin each node to one of the available cores, round-robin.
    local -a cores
    mapfile -t cores < <(python3 -c 'import os; print(*sorted(os.sched_getaffinity(0)), sep="\n")')
    if [[ $binding == none ]]; then where+=(taskset -c "${cores[${1#n} % ${#cores[@]}]}"); fi
    "${where[@]}" slurmd -N "$1" -f "$SLURM_CONF" || fail "slurmd of $1 did not start: $(tail -n 3 "$root/log/slurmd.$1.log")"
}

start() {
    local name i address
    [[ $(id -u) == 0 ]] || fail "needs root"
    for name in munged slurmctld slurmd; do
        command -v "$name" >/dev/null || fail "$name is missing; run: $0 install"
    done
    if status >/dev/null 2>&1; then return 0; fi
    stop
    address=$(getent ahostsv4 "$(hostname -s)" | awk 'NR == 1 { print $1 }') || true
    [[ $address == 127.* || -n $hosts ]] || fail "add '127.0.0.1 $(hostname -s)' to /etc/hosts: this host's name is not a loopback address"
    rm -rf "${root:?}/state" "$root/spool"
    mkdir -p "$root"/{run,log,munge,state,spool,tmp}
    chmod 755 "$root" "$root"/{run,log,munge}
    [[ -s $root/munge/key ]] || (umask 077 && head -c 64 /dev/urandom >"$root/munge/key")
    configure
    munged --force --socket="$root/munge/socket" --key-file="$root/munge/key" --pid-file="$root/run/munged.pid" \
        --log-file="$root/log/munged.log" --seed-file="$root/munge/seed" --num-threads=2
    slurmctld -c -i -f "$SLURM_CONF"
    for ((i = 1; i <= nodes; i++)); do start_node "n$i"; done
    for ((i = 0; i < 150; i++)); do
        if [[ $(sinfo -h -N -p main -o %t 2>/dev/null | grep -cx idle) == "$nodes" ]]; then return 0; fi
        sleep 0.2
    done
    fail "the nodes did not come up in 30 s; see $root/log"
}

# Print the pids of all descendants of a process.
processes_below() {
    local child
    for child in $(pgrep -P "$1" || true); do
        processes_below "$child"
        echo "$child"
    done
}

# Print the pids of this cluster's job processes that have an environment variable, orphans too. Skip the epilog.
processes_with() {
    local environment
    for environment in $(grep -slzx "$1" /proc/[0-9]*/environ || true); do
        if grep -qszx "SLURM_CONF=$SLURM_CONF" "$environment" && grep -qsz '^SLURM_JOB_ID=' "$environment" &&
            ! grep -qsz '^SLURM_SCRIPT_CONTEXT=' "$environment"; then
            environment=${environment#/proc/}
            echo "${environment%/environ}"
        fi
    done
}

end_job() {
    local process
    for process in $(processes_with "SLURM_JOB_ID=$SLURM_JOB_ID"); do
        if grep -qszx "SLURMD_NODENAME=$SLURMD_NODENAME" "/proc/$process/environ"; then kill -KILL "$process" 2>/dev/null || true; fi
    done
}

# init adopts the step daemons, so find them by the files of their node that they hold open.
step_daemons() {
    local process
    for process in $(pgrep -x slurmstepd || true); do
        if [[ -n $(find "/proc/$process/fd" "/proc/$process/cwd" -lname "$root/spool/${1:-*}/*" 2>/dev/null) ]] ||
            [[ -n $(find "/proc/$process/fd" -lname "$root/log/slurmd.${1:-*}.log" 2>/dev/null) ]]; then
            echo "$process"
        fi
    done
}

kill_node() {
    local process daemon
    local -a doomed
    daemon=$(pid_of "slurmd.$1") || fail "node $1 is not up"
    kill -KILL "$daemon"
    # Repeat, because new processes may have started meanwhile.
    while
        doomed=()
        for process in $(step_daemons "$1"); do
            mapfile -t -O "${#doomed[@]}" doomed < <(processes_below "$process")
            doomed+=("$process")
        done
        mapfile -t -O "${#doomed[@]}" doomed < <(processes_with "SLURMD_NODENAME=$1")
        ((${#doomed[@]}))
    do kill -KILL "${doomed[@]}" 2>/dev/null || true; done
}

stop() {
    local name pid i
    local -a ours=()
    if pid_of slurmctld >/dev/null; then
        squeue -h -o %A 2>/dev/null | sort -u | xargs -r scancel --quiet 2>/dev/null || true
        squeue -h -o %A 2>/dev/null | sort -u | xargs -r scancel --quiet --full --signal=KILL 2>/dev/null || true
        for ((i = 0; i < 75; i++)); do
            [[ -n $(squeue -h 2>/dev/null) ]] || break
            sleep 0.2
        done
    fi
    for name in $(daemons); do
        if pid=$(pid_of "$name"); then ours+=("$pid"); fi
    done
    for pid in $(step_daemons) $(processes_with "SLURM_CONF=$SLURM_CONF"); do ours+=("$pid"); done
    if ((${#ours[@]})); then
        kill "${ours[@]}" 2>/dev/null || true
        for ((i = 0; i < 50; i++)); do
            kill -0 "${ours[@]}" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL "${ours[@]}" 2>/dev/null || true
    fi
    rm -f "$root"/run/*.pid "$root"/munge/socket*
}

status() {
    local name pid all=0
    for name in $(daemons); do
        if pid=$(pid_of "$name"); then echo "$name: $pid"; else
            echo "$name: down"
            all=1
        fi
    done
    return $all
}

case ${1:-} in
install)
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -q
    # srun --mpi=pmix opens libpmix.so. Only libpmix-dev has that file, and Slurm's packages do not depend on it.
    apt-get install -q -y --no-install-recommends slurm-wlm munge libpmix-dev
    ;;
start | stop | status) "$1" ;;
end-job) end_job ;; # called by the epilog
notice)
    sed -i '/^SlurmctldParameters=/d' "$SLURM_CONF"
    if [[ ${2:-} == on ]]; then echo "SlurmctldParameters=preempt_send_user_signal" >>"$SLURM_CONF"; fi
    scontrol reconfigure
    ;;
node)
    case ${3:-} in
    kill) kill_node "$2" ;;
    start) start_node "$2" ;;
    *) fail "node NAME kill, or node NAME start" ;;
    esac
    ;;
*)
    sed -n '2,/^set -e/{s/^# \{0,1\}//p}' "$0"
    exit 2
    ;;
esac
