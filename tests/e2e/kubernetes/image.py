"""The image, built by ``make image`` from cluster/Dockerfile, and its files.

Not everywhere can a registry of images be reached, so Debian's own installer makes the base image: as ``debian:*-slim``
is, and documentation too.
"""

import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.server_process import ROOT

NAME = "localhost/durable-streams:test"
# Files of this machine that pip needs to reach the package index, where there are any.
SECRETS = {"pip": Path("/etc/pip.conf"), "ca": Path("/etc/ssl/certs/ca-certificates.crt")}
STORE = ROOT / ".cache" / "containers"
"""Not the one of this machine, where images of others are."""
ENVIRONMENT = {
    "BUILDAH_ISOLATION": "chroot",
    "ENGINE": "buildah",
    "CONTAINERS_STORAGE_CONF": str(STORE / "storage.conf"),
}


def run(*command: str, quiet: bool = True) -> str:
    """Raises AssertionError with what it said."""
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=os.environ | ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{' '.join(command)}: {(done.stderr + done.stdout)[-3_000:]}"
    return done.stdout.strip() if quiet else done.stdout + done.stderr


def base_name() -> str:
    first = next(
        line for line in (ROOT / "cluster" / "Dockerfile").read_text().splitlines() if line.startswith("ARG BASE=")
    )
    return first.partition("=")[2]


def _make_base(name: str) -> None:
    STORE.mkdir(parents=True, exist_ok=True)
    places = f'driver = ""\ngraphroot = "{STORE}/graph"\nrunroot = "{STORE}/run"\n'
    (STORE / "storage.conf").write_text(f"[storage]\n{places}")
    if name in run("buildah", "images", "--format", "{{.Name}}:{{.Tag}}").splitlines():
        return
    with tempfile.TemporaryDirectory() as folder:
        run("debootstrap", "--variant=minbase", "bookworm", folder)
        container = run("buildah", "from", "scratch")
        place = run("buildah", "mount", container)
        run("cp", "-a", f"{folder}/.", place)
        run("buildah", "umount", container)
        run("buildah", "commit", "--quiet", "--rm", container, name)


@functools.cache
def build() -> str:
    """Build it; returns its name."""
    for program in ("buildah", "debootstrap"):
        assert shutil.which(program), f"needs {program}: apt-get install -y {program}"
    _make_base(base_name())
    secrets = " ".join(f"--secret id={name},src={path}" for name, path in SECRETS.items() if path.exists())
    run("make", "image", f"IMAGE={NAME}", f"ARGS=--pull=never {secrets}")
    return NAME


class Container:
    """The files of the image, mounted; ``remove`` leaves nothing behind."""

    def __init__(self) -> None:
        self._id = run("buildah", "from", "--pull=never", build())
        self.root = Path(run("buildah", "mount", self._id))

    def remove(self) -> None:
        run("buildah", "umount", self._id)
        run("buildah", "rm", self._id)
