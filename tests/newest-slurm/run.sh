#!/usr/bin/env bash
# Test solvers under the Slurm of Debian's next release, in a chroot: `run.sh WHEEL`. Needs root.
#
# DEBIAN               release with Python 3.14 [forky]
# NEWEST_SLURM_FOLDER  folder of the chroot, kept for the next call, 7 GB [/var/tmp/galampi-DEBIAN]
#
# Packages come from the mirror in this machine's apt sources.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

here=$(realpath -- "$0")
repository=${here%/tests/*}
debian=${DEBIAN:-forky}
root=$(realpath -m -- "${NEWEST_SLURM_FOLDER:-/var/tmp/galampi-$debian}")
# shellcheck disable=SC2016 # REPO_URI is a field of apt-get.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)

fail() {
    echo "newest-slurm: $*" >&2
    exit 1
}

wheel=$(realpath -e -- "$1")
[[ $(id -u) == 0 ]] || fail "needs root"
command -v debootstrap >/dev/null || fail "debootstrap is missing: apt-get install debootstrap"
if [[ -z ${NEWEST_SLURM_INSIDE:-} ]]; then
    # Mounts and processes in these namespaces end with this process.
    unshare --mount --pid --fork true 2>/dev/null || fail "this machine allows no mount and process namespaces"
    export NEWEST_SLURM_INSIDE=1
    exec unshare --mount --pid --fork --kill-child "$here" "$wheel"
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
    inside "$root.new" apt-get install -q -y --no-install-recommends \
        ca-certificates python3-venv slurm-wlm munge libpmix-dev procps >>"$root.log" 2>&1 ||
        fail "apt-get failed: $(tail -n 3 "$root.log")"
    mv "$root.new" "$root"
fi

mkdir -p "$root/mnt/repository" "$root/mnt/wheel"
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount --bind "$repository" "$root/mnt/repository"
mount -o remount,bind,ro "$root/mnt/repository"
cp /etc/resolv.conf /etc/hosts "$root/etc/"
# A proxy may need this machine's certificates.
certificates=${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt}
if [[ -e $certificates ]]; then
    cp "$certificates" "$root/mnt/certificates.crt"
    PIP_CERT=/mnt/certificates.crt
fi
rm -rf "$root/opt/galampi" "$root/mnt/wheel"/* "$root/tmp"/*
cp "$wheel" "$root/mnt/wheel/"

inside "$root" python3 -m venv /opt/galampi
inside "$root" pip install --quiet --no-compile --constraint /mnt/repository/constraints.txt \
    "/mnt/wheel/$(basename "$wheel")[mpich,test]"
inside "$root" dpkg-query --show slurm-wlm
inside "$root" python -m pytest -p no:cacheprovider /mnt/repository/tests/cluster/test_solvers.py
