#!/bin/sh
# Build the image with the first working engine among docker, podman and buildah.
# Usage: sh cluster/image.sh IMAGE PUSH [ARGS...]
# PUSH is "yes" or empty. ARGS are passed to the build command (--build-arg, --secret, --platform, ...).
set -eu
image=$1 push=$2
shift 2

# The Dockerfile mounts secrets, which needs BuildKit: the default since Docker 23, and opt-in since 18.09.
export DOCKER_BUILDKIT=1

is_usable() { # is_usable ENGINE: succeed if the engine can build images on this machine
    "$1" info >/dev/null 2>&1 || return 1
    [ "$1" != docker ] || docker buildx version >/dev/null 2>&1 || docker version --format '{{.Server.Version}}' | grep -q '^\(19\|20\)'
}

engine=${ENGINE:-}
for candidate in ${engine:-docker podman buildah}; do
    if is_usable "$candidate"; then
        engine=$candidate
        break
    fi
    engine=
done
if [ -z "$engine" ]; then
    echo "cannot build the image: this user cannot run docker (with buildx), podman or buildah. On Debian:" >&2
    echo "  apt-get install -y buildah" >&2
    exit 1
fi

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' pyproject.toml)
revision=$(git rev-parse HEAD 2>/dev/null || echo unknown)
echo "building $image with $engine"
build=build
[ "$engine" != buildah ] || build="build --layers"
# shellcheck disable=SC2086  # $build must be split into arguments
"$engine" $build --file cluster/Dockerfile --tag "$image" --build-arg "VERSION=$version" \
    --build-arg "REVISION=$revision" "$@" .
if [ "$push" = yes ]; then
    "$engine" push "$image"
else
    echo "not pushed (PUSH=yes pushes it)"
fi
