#!/usr/bin/env bash
# Run parts of the test suite, three at a time, and list the failed ones at the end. The Makefile calls this script.
#
#   run.sh TIER [PART...] [-- PYTEST_OPTION...]
#
# TIER selects tests by their markers: quick, promises, more or all. Each tier has its own default parts.
# PART is a case of `run_part`, or a folder or file of tests. It runs under the MPI library of the variable MPI [mpich],
# or under the one in front of it, as in openmpi:cluster.
# Each part writes to build/tests/, and its output is shown when it ends.
set -euo pipefail
cd "$(dirname "$0")/.."

NUM_AT_ONCE=3 # Many tests wait for Slurm, for processes or for messages.
IN_PARALLEL=(--numprocesses auto --dist worksteal --timeout 2700 --timeout-method thread)

default_parts() {
    case $tier in
    quick) echo unit commands mpi ;;
    promises) echo cluster commands unit mpi openmpi:library network ;;
    more) echo cluster commands unit mpi openmpi:library network gpu ;;
    all)
        # The longest parts come first, and those on Slurm or emulated hosts lie apart, because they take turns.
        echo cluster commands unit mpi openmpi:cluster openmpi:commands openmpi:mpi network sumo gpu openmpi:network \
            off-node openmpi:off-node
        ;;
    *) echo "tests/run.sh: the tier is '$tier'; must be quick, promises, more or all" >&2 && exit 2 ;;
    esac
}

# Print the Makefile's target that installs what a part needs.
target_of() {
    case $1 in
    sumo | mirror) echo ".venv-$mpi/.$1" ;;
    envpool) echo ".venv-$mpi/".{envpool,box2d} ;;
    newest-slurm) echo wheel ".venv-$mpi/.installed" ;;
    library | record) echo ".venv-$mpi/.testable" ;;
    *) case $tier:$1 in
        quick:*) echo ".venv-$mpi/.testable" ;;
        all:unit) echo ".venv-$mpi/".{box2d,mirror} ;;
        *) echo ".venv-$mpi/.ready" ;;
        esac ;;
    esac
}

run_part() {
    local pytest=(python -m pytest --tier "$tier" "${options[@]}") of_this_library=()
    if [[ $mpi != mpich ]]; then of_this_library=(-m "not one_mpi"); fi
    export PATH=$PWD/.venv-$mpi/bin:$PATH
    case $1 in
    unit) OMP_NUM_THREADS=1 "${pytest[@]}" "${IN_PARALLEL[@]}" tests/unit tests/golden ;;
    mpi) "${pytest[@]}" tests/mpi "${of_this_library[@]}" ;;
    off-node) "${pytest[@]}" tests/mpi/test_conservation.py --network ;;
    commands) "${pytest[@]}" "${IN_PARALLEL[@]}" tests/commands "${of_this_library[@]}" ;;
    cluster) flock --close build/tests/lock "${pytest[@]}" tests/cluster "${of_this_library[@]}" ;;
    network) flock --close build/tests/lock "${pytest[@]}" tests/network ;;
    gpu) OMP_NUM_THREADS=1 PYTHONPATH=tests "${pytest[@]}" --tier all -p support.emulated_gpu tests/gpu ;;
    # The tests that every MPI library must pass. Learning does not depend on the library.
    library) "${pytest[@]}" --tier "$tier,quick" tests/mpi tests/commands -m library -k "not cartpole_is_solved" ;;
    # The same, also on Slurm, with a record for the manual's table of libraries.
    record)
        "${pytest[@]}" --tier all tests/{mpi,commands,cluster} -m library --record "tests/records/$mpi.json" &&
            python tests/support/library_records.py
        ;;
    # Optional packages: envpool takes 750 MB, and wandb and mlflow 190 MB. OpenFOAM needs Debian's openfoam and openmpi-bin.
    envpool | sumo | openfoam) "${pytest[@]}" --tier all "tests/extras/test_$1.py" ;;
    mirror) "${pytest[@]}" --tier all tests/unit/analysis/test_mirror*.py ;;
    # This needs root, debootstrap and 7 GB.
    newest-slurm) tests/newest-slurm/run.sh dist/galampi-*.whl ;;
    *) OMP_NUM_THREADS=1 "${pytest[@]}" "$1" ;;
    esac
}

run_and_show() {
    local log=build/tests/${1//[\/:]/-}.log started=$SECONDS result=passed
    (run_part "${1#*:}") >"$log" 2>&1 || result=FAILED
    cat "$log"
    echo "$1 $result after $((SECONDS - started)) s" | tee -a "$results"
}

tier=$1
shift
parts=()
while (($#)) && [[ $1 != -- ]]; do parts+=("$1") && shift; done
options=("${@:2}")
defaults=$(default_parts)
((${#parts[@]})) || read -rd '' -a parts <<<"$defaults" || true

for k in "${!parts[@]}"; do
    [[ ${parts[k]} == *:* && ${parts[k]} != *::* ]] || parts[k]=${MPI:-mpich}:${parts[k]}
    mpi=${parts[k]%%:*}
    # shellcheck disable=SC2046 # A part may need several targets.
    make --silent MPI="$mpi" $(target_of "${parts[k]#*:}")
done

mkdir -p build/tests
results=$(mktemp)
# Background jobs of a script would ignore SIGINT, which some tests send, unless each has its own process group.
set -m
trap 'jobs -pr | xargs -I {} kill -INT -- -{}; rm "$results"' EXIT
for part in "${parts[@]}"; do
    while (($(jobs -pr | wc -l) >= NUM_AT_ONCE)); do wait -n; done
    echo "$part starts"
    mpi=${part%%:*} run_and_show "$part" </dev/null &
done
wait
echo
cat "$results"
! grep -q FAILED "$results"
