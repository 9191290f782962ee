#!/usr/bin/env bash
# Train on an emulated Arm processor: `run.sh WHEEL`. Needs Debian with the package qemu-user-static; takes 7 GB in
# ARM_FOLDER [/var/tmp/galampi-arm], which is kept for the next call.
#
# The emulation shows that all packages exist for aarch64, and that galampi's compiled code runs there. It has the memory
# order of the host, so it says nothing about races in the mailboxes.
set -euo pipefail
wheel=$(realpath -e -- "$1")
root=${ARM_FOLDER:-/var/tmp/galampi-arm}
if ! command -v qemu-aarch64-static >/dev/null; then
    echo "arm: qemu is missing: apt-get install qemu-user-static" >&2
    exit 1
fi

for_arm=(--quiet --only-binary=:all: --python-version 3.14 --platform=manylinux{2014,_2_{17..39}}_aarch64)
install() { python -m pip install "${for_arm[@]}" --upgrade --target "$root/packages" "$@"; }
if [[ ! -e $root/ready ]]; then
    mkdir -p "$root"/apt/{lists,archives}/partial
    # shellcheck disable=SC2016 # REPO_URI is a field of apt-get.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
    echo "deb $mirror forky main" >"$root/apt/sources.list" # The first Debian with Python 3.14.
    apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::State::status=/dev/null
        -o Dir::Etc::SourceList="$root/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::State="$root/apt" -o Dir::Cache="$root/apt" -o Debug::NoLocking=1)
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends python3.14 libstdc++6
    for package in "$root"/apt/archives/*.deb; do dpkg-deb --extract "$package" "$root"; done
    ln -sfn usr/lib "$root/lib"
    install --no-compile --constraint "$(dirname "$0")/../../constraints.txt" "$wheel"
    touch "$root/ready"
fi
install --no-deps "$wheel"
if [[ ! -d $root/mpich ]]; then
    # An installation with --target would drop the folder lib.
    python -m pip download "${for_arm[@]}" --dest "$root" mpich
    python -m zipfile --extract "$root"/mpich-*.whl "$root/mpich"
fi

# qemu lacks the system call by which MPICH reads the memory of another rank.
galampi=(env MPIR_CVAR_CH4_CMA_ENABLE=0 PYTHONPATH="$root/packages" MPI4PY_LIBMPI="$(find "$root/mpich" -name libmpi.so.12)"
    qemu-aarch64-static -cpu neoverse-n1 -L "$root" "$root/usr/bin/python3.14" -m galampi)
runs=$(mktemp -d)
trap 'rm -rf "$runs"' EXIT
mpirun -n 2 "${galampi[@]}" train cartpole --total_env_steps 4000 --out "$runs/cartpole"
mpirun -n 2 "${galampi[@]}" train pong --environment.num_envs 2 --total_env_steps 100 --out "$runs/pong"
for run in "$runs"/*; do python -m galampi status "$run"; done
