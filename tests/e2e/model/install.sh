#!/bin/sh
# Install llama.cpp from conda-forge and SmolLM2-135M from Hugging Face. Usage: install.sh DIRECTORY PYTHON
set -eu

if ! command -v micromamba >/dev/null 2>&1; then
    echo "missing: micromamba, which downloads llama.cpp from conda-forge. Put it on PATH and retry." >&2
    exit 1
fi

mkdir -p "$1"
directory=$(cd "$1" && pwd)
micromamba create --yes --quiet --root-prefix "$directory/mamba" --prefix "$directory/llama" \
    --override-channels --channel conda-forge 'llama.cpp=9222=cpu*'
HF_HOME="$directory/huggingface" "$2" -m tests.e2e.model.convert "$directory/model.gguf"
rm -rf "$directory/mamba" "$directory/huggingface"
