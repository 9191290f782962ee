#!/usr/bin/env bash
# Install what a measurement needs, and run it. `make bench PARTS=NAME ARGS=OPTIONS` calls this script.
#
#   run.sh NAME... [-- OPTION...]
#
# speed        speed beside Stable-Baselines3 and Sample Factory; 50 minutes on an idle machine
# gpu          test the learner on a GPU, and measure 1 to 8 ranks; ten minutes
# rivals       train four tasks beside Stable-Baselines3 and RLlib; hours
# controllers  improve the controllers of 18 plants by three learners; two hours, and continues where it stopped
# atari-sb3, uneven-steps, defaults, suite
#              repeat these experiments in runs/, without their records; hours, and continues where it stopped
set -euo pipefail
cd "$(dirname "$0")/.."

venv=.venv-${MPI:-mpich}
names=()
while (($#)) && [[ $1 != -- ]]; do names+=("$1") && shift; done
options=("${@:2}")

repeat_experiment() {
    mkdir -p runs && tar --create --dereference --exclude results experiments jobs | tar --extract --directory runs
    local study=runs/experiments/$1
    if [[ $1 == defaults || $1 == atari-sb3 ]]; then python benchmarks/sb3_runs.py "$study" .venv-sb3/bin/python; fi
    python -m galampi experiment "$study" --runs "$study/runs" "${options[@]}"
}

for name in "${names[@]}"; do
    case $name in
    speed)
        make "$venv"/.{envpool,box2d} .venv-sb3/.ready .venv-sample-factory/.ready
        python benchmarks/bench.py --sb3 .venv-sb3/bin/python --sample-factory .venv-sample-factory/bin/python \
            --out benchmarks/results "${options[@]}"
        ;;
    gpu) python benchmarks/gpu_check.py "${options[@]}" ;;
    rivals)
        make "$venv/.tasks" .venv-sb3/.ready .venv-rllib/.ready
        python benchmarks/rivals.py none --seeds 841
        python benchmarks/rivals.py replay ppo "${options[@]}"
        .venv-sb3/bin/python benchmarks/rivals.py sb3-sac sb3-crossq "${options[@]}"
        .venv-sb3/bin/python benchmarks/rivals.py sb3-ppo "${options[@]}" --tasks film
        .venv-rllib/bin/python benchmarks/rivals.py rllib-ppo "${options[@]}"
        .venv-rllib/bin/python benchmarks/rivals.py rllib-ppo-raw "${options[@]}" --tasks film
        ;;
    controllers)
        make "$venv/.plants"
        OMP_NUM_THREADS=1 PYTHONPATH=$venv/plants python benchmarks/controllers.py "${options[@]}"
        python benchmarks/controllers_picture.py docs/images/controllers.png
        ;;
    atari-sb3) make .venv-sb3/.ready; repeat_experiment atari-sb3 ;;
    defaults) make "$venv/.box2d" .venv-sb3/.ready; repeat_experiment defaults ;;
    suite)
        make "$venv/.tasks" "$venv/.sumo"
        python -m pip install --quiet --constraint constraints.txt gym-electric-motor==3.0.3
        repeat_experiment suite
        ;;
    uneven-steps) make "$venv/.tasks"; repeat_experiment uneven-steps ;;
    *) echo "benchmarks/run.sh: '$name' is no measurement; the top of this script lists them" >&2 && exit 2 ;;
    esac
done
