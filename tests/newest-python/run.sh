#!/usr/bin/env bash
# Test a wheel under the Python of a newer Debian release: install it in a chroot, run part of the unit tests, and train on
# two ranks. Needs root.
#
#   run.sh [WHEEL]    without a wheel, only create the chroot
#
# DEBIAN                release [forky, with Python 3.14]; trixie has 3.13
# WITH_SLURM            if set, test solvers under the Slurm of that release instead
# NEWEST_PYTHON_FOLDER  folder of the chroot, kept for the next call, 2 GB [/var/tmp/galampi-DEBIAN]
#
# Packages come from the mirror in this machine's apt sources. torch is Debian's, which comes without CUDA.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

here=$(realpath -- "$0")
repository=${here%/tests/*}
debian=${DEBIAN:-forky}
root=$(realpath -m -- "${NEWEST_PYTHON_FOLDER:-/var/tmp/galampi-$debian}")
# shellcheck disable=SC2016 # REPO_URI is a field of apt-get.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
tools=(pytest pytest-isolate-mpi pytest-timeout pytest-xdist hypothesis)
tests=(gossip job learning results)

fail() {
    echo "newest-python: $*" >&2
    exit 1
}

wheel=${1:+$(realpath -e -- "$1")}
[[ $(id -u) == 0 ]] || fail "needs root"
command -v debootstrap >/dev/null || fail "debootstrap is missing: apt-get install debootstrap"
if [[ -z ${NEWEST_PYTHON_INSIDE:-} ]]; then
    # Mounts and processes in these namespaces end with this process.
    unshare --mount --pid --fork true 2>/dev/null || fail "this machine allows no mount and process namespaces"
    export NEWEST_PYTHON_INSIDE=1
    exec unshare --mount --pid --fork --kill-child "$here" ${wheel:+"$wheel"}
fi

# Checkouts on one machine share the folder.
mkdir -p "$(dirname "$root")"
exec 9>"$root.lock"
flock 9

inside() {
    local -a kept=()
    local name
    for name in http_proxy https_proxy no_proxy PIP_INDEX_URL PIP_CERT PYTEST_ADDOPTS; do
        if [[ -n ${!name:-} ]]; then kept+=("$name=${!name}"); fi
    done
    chroot "$1" env -i "${kept[@]}" HOME=/root LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive \
        PYTHONDONTWRITEBYTECODE=1 PATH=/opt/galampi/bin:/usr/sbin:/usr/bin:/sbin:/bin "${@:2}"
}

if [[ ! -d $root ]]; then
    [[ -n $mirror ]] || fail "the apt sources of this machine name no Debian mirror"
    rm -rf "${root:?}.new"
    script=/usr/share/debootstrap/scripts/$debian
    # debootstrap may not know the newest releases yet.
    [[ -e $script ]] || script=/usr/share/debootstrap/scripts/sid
    debootstrap --variant=minbase "$debian" "$root.new" "$mirror" "$script" >"$root.log" ||
        fail "debootstrap failed: $(tail -n 3 "$root.log")"
    # OpenBLAS: the reference BLAS computes long dot products to three digits only.
    inside "$root.new" apt-get install -q -y --no-install-recommends \
        ca-certificates python3-venv python3-torch libopenblas0-pthread >>"$root.log" 2>&1 ||
        fail "apt-get failed: $(tail -n 3 "$root.log")"
    mv "$root.new" "$root"
fi
if [[ -z $wheel ]]; then exit; fi

mkdir -p "$root/mnt/repository" "$root/mnt/wheel"
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount --bind "$repository" "$root/mnt/repository"
mount -o remount,bind,ro "$root/mnt/repository"
cp /etc/resolv.conf "$root/etc/resolv.conf"
# A proxy may need this machine's certificates.
certificates=${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt}
if [[ -e $certificates ]]; then
    cp "$certificates" "$root/mnt/certificates.crt"
    PIP_CERT=/mnt/certificates.crt
fi
rm -rf "$root/opt/galampi" "$root/mnt/wheel"/* "$root/tmp"/*
cp "$wheel" "$root/mnt/wheel/"
grep -vE '^(torch|sympy|networkx|triton)==' "$repository/constraints.txt" >"$root/mnt/wheel/constraints.txt"

inside "$root" python3 -m venv --system-site-packages /opt/galampi
inside "$root" pip install --quiet --constraint /mnt/wheel/constraints.txt \
    "/mnt/wheel/$(basename "$wheel")[mpich,report,notebook]" "${tools[@]}"
inside "$root" python -c 'import sys, torch; print("Python", sys.version.split()[0] + ", torch", torch.__version__)'
inside "$root" galampi --version
if [[ -n ${WITH_SLURM:-} ]]; then
    cp /etc/hosts "$root/etc/hosts"
    inside "$root" apt-get install -q -y --no-install-recommends slurm-wlm munge libpmix-dev procps >>"$root.log" 2>&1 ||
        fail "apt-get failed: $(tail -n 3 "$root.log")"
    inside "$root" dpkg-query --show slurm-wlm
    inside "$root" python -m pytest -p no:cacheprovider /mnt/repository/tests/cluster/test_solvers.py
    exit
fi
# CI=true: hypothesis then ignores how slow it is. It reads all of Debian's torch, which is outside site-packages.
# Without bfloat16 tests, because Debian's torch emulates that type on most processors.
inside "$root" env CI=true OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 sh -c 'cd /tmp && exec python -m pytest "$@"' -- \
    --config-file /mnt/repository/pyproject.toml -p no:cacheprovider --numprocesses 2 --timeout 300 --timeout-method thread \
    -k "not bfloat16" "${tests[@]/#//mnt/repository/tests/unit/}"
inside "$root" sh -c 'cd /tmp && mpirun -n 2 galampi train cartpole --out run --total_env_steps 20000 --quiet'
inside "$root" galampi status /tmp/run
