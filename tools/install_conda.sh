#!/bin/sh
# Install a package from conda-forge into DIRECTORY/env. Usage: install_conda.sh DIRECTORY PACKAGE
set -eu

if ! command -v micromamba >/dev/null 2>&1; then
    echo "missing: micromamba, which downloads $2 from conda-forge. Put it on PATH and retry." >&2
    exit 1
fi

mkdir -p "$1"
directory=$(cd "$1" && pwd)
micromamba create --yes --quiet --root-prefix "$directory/mamba" --prefix "$directory/env" \
    --override-channels --channel conda-forge "$2"
rm -rf "$directory/mamba"
