#!/bin/sh
# Install Redis from conda-forge. Usage: install_redis.sh DIRECTORY
set -eu

if ! command -v micromamba >/dev/null 2>&1; then
    echo "missing: micromamba, which downloads Redis from conda-forge. Put it on PATH and retry." >&2
    exit 1
fi

mkdir -p "$1"
directory=$(cd "$1" && pwd)
micromamba create --yes --quiet --root-prefix "$directory/mamba" --prefix "$directory/env" \
    --override-channels --channel conda-forge 'redis-server=8'
rm -rf "$directory/mamba"
