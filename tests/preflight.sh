#!/bin/sh
# Check the prerequisites of the build and the tests. If one is missing, print the command that installs it.
#
#   sh tests/preflight.sh [PROGRAM...]                 print the Python to use; each PROGRAM must be on PATH
#   sh tests/preflight.sh --node                       succeed if Node.js 26 or later and npm are on PATH
#   sh tests/preflight.sh --free-space GIB             succeed if the checkout and TMPDIR each have GIB free
#   sh tests/preflight.sh --tmpfs                      create and print a directory on tmpfs, if there is enough space
#   sh tests/preflight.sh --debian PROGRAM=PACKAGE...  install missing programs as root, else print the command
#
# The PYTHON environment variable selects the interpreter. Without it, uv installs one if none fits.
set -u

runs() { # runs PYTHON CODE. Being on PATH is not enough: a pyenv shim fails if its version is not selected.
    "$1" -c "$2" </dev/null >/dev/null 2>&1
}
# rocksdict has no build for a later version.
VERSION='import sys; sys.exit(not (sys.version_info[:2] == (3, 14) and sys.implementation.name == "cpython"))'
VENV='import ensurepip, venv'

advise() { # advise WHAT PACKAGE... Print the install command for this machine and exit.
    reason=$1
    shift
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "missing: $reason. Install with your package manager, then run this again." >&2
    elif [ "$(id -u)" -eq 0 ]; then
        echo "missing: $reason. Run: apt-get update && apt-get install -y $*" >&2
    else
        echo "missing: $reason. Run: sudo apt-get update && sudo apt-get install -y $*" >&2
    fi
    exit 1
}

check_node() {
    major=$(node --version 2>/dev/null </dev/null | sed -n 's/^v\([0-9][0-9]*\)\..*/\1/p')
    [ "${major:-0}" -ge 26 ] && command -v npm >/dev/null 2>&1 && return 0
    echo "missing: Node.js 26 or later with npm. Install it from https://nodejs.org, then run make again." >&2
    exit 1
}

install_debian() {
    packages=
    for pair in "$@"; do
        command -v "${pair%%=*}" >/dev/null 2>&1 || packages="$packages ${pair#*=}"
    done
    [ -n "$packages" ] || return 0
    # shellcheck disable=SC2086  # Word splitting is intended.
    if [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null 2>&1; then
        echo "installing:$packages"
        export DEBIAN_FRONTEND=noninteractive
        apt-get update -qq && apt-get install -y -qq --no-install-recommends $packages </dev/null
    else
        advise "${packages# }" $packages
    fi
}

free_gib() { # free_gib DIRECTORY
    echo $(($(df -Pk "$1" | awk 'NR == 2 { print $4 }') / 1024 / 1024))
}

# On a nearly full disk, test nodes reject appends with 507, and tests fail without naming the cause.
check_free_space() { # check_free_space GIB
    for directory in "$PWD" "${TMPDIR:-/tmp}"; do
        free=$(free_gib "$directory")
        [ "$free" -ge "$1" ] && continue
        echo "the tests need $1 GiB of free disk space, but $directory has only $free GiB" >&2
        exit 1
    done
}

tmpfs_directory() { # One per user and checkout.
    [ -w /dev/shm ] && [ "$(free_gib /dev/shm)" -ge 4 ] || return 1
    directory=/dev/shm/durable-streams-tests-$(id -u)-$(pwd | cksum | cut -d ' ' -f 1)
    mkdir -p "$directory" && echo "$directory"
}

find_uv_python() {
    uv python find --managed-python --system --no-project cpython@3.14 </dev/null 2>/dev/null
}

obtain_uv_python() { # --no-bin leaves the user's PATH directories alone.
    find_uv_python || { uv python install --no-bin cpython@3.14 </dev/null >&2 && find_uv_python; }
}

find_python() {
    missing="" packages="" python="" supported=""
    # The distribution's Python comes first, because it is built with profile-guided optimization. Without that, as
    # pyenv builds it by default, the server and the tests need up to 50% more CPU time.
    for candidate in ${PYTHON:-/usr/bin/python3.14 python3.14 python3}; do
        runs "$candidate" "$VERSION" || continue
        supported=$candidate
        if runs "$candidate" "$VENV"; then
            python=$(command -v "$candidate")
            break
        fi
    done
    if [ -z "$python" ] && [ -z "${PYTHON:-}" ] && command -v uv >/dev/null 2>&1; then
        python=$(obtain_uv_python)
    fi
    if [ -z "$python" ] && [ -n "${PYTHON:-}" ] && [ -z "$supported" ]; then
        echo "PYTHON=$PYTHON is not CPython 3.14: unset PYTHON or choose another interpreter" >&2
        exit 1
    elif [ -z "$python" ] && [ -n "$supported" ]; then
        missing=", venv and ensurepip for $supported"
        packages=$("$supported" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')
    elif [ -z "$python" ]; then
        # The distribution's python3 package may have another version.
        echo "missing: CPython 3.14 with venv. Install it, or install uv, which downloads it. Then run make again." \
            "If the interpreter is not on PATH, pass PYTHON=/path/to/python" >&2
        exit 1
    fi
    for program in "$@"; do
        command -v "$program" >/dev/null 2>&1 || missing="$missing, $program" packages="$packages $program"
    done
    # shellcheck disable=SC2086  # Word splitting is intended.
    [ -z "$missing" ] || advise "${missing#, }" $packages
    echo "$python"
}

case ${1:-} in
    --node) check_node ;;
    --free-space) check_free_space "$2" ;;
    --tmpfs) tmpfs_directory ;;
    --debian) shift && install_debian "$@" ;;
    *) find_python "$@" ;;
esac
