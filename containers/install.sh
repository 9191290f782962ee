#!/bin/sh
# Install the wheel and an MPI library in /opt/galampi. Both kinds of images use this script.
#
#   install.sh WHEEL_FOLDER [mpich|openmpi]
#
# PIP_ARGUMENTS are passed to pip. --extra-index-url https://download.pytorch.org/whl/cpu gives torch without CUDA, a tenth
# of the size.
set -eu
folder=${1:?"is the folder of the wheel and of constraints.txt, and is missing"}
mpi=${2:-mpich}
python3 -m venv /opt/galampi
# Unquoted, because each word is an argument.
# shellcheck disable=SC2086
/opt/galampi/bin/pip install --no-cache-dir ${PIP_ARGUMENTS:-} --find-links "$folder" \
    --constraint "$folder/constraints.txt" "galampi[$mpi,report,energy]"
/opt/galampi/bin/galampi --version
