"""Helpers that build the container image with ``make image`` and mount its file system.

An image registry is not always reachable, so the tests build a stand-in for ``python:*-slim``: Debian from debootstrap,
with conda-forge's Python in ``/usr/local``.
"""

import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.server_process import ROOT

IMAGE_NAME = "localhost/durable-streams:test"
# Host files that pip may need to reach the package index. Missing files are skipped.
SECRETS = {"pip": Path("/etc/pip.conf"), "ca": Path("/etc/ssl/certs/ca-certificates.crt")}
STORAGE_DIR = ROOT / ".cache" / "containers"
"""Private container storage, which keeps the tests away from the host's images."""
ENVIRONMENT = {
    "BUILDAH_ISOLATION": "chroot",
    "ENGINE": "buildah",
    "CONTAINERS_STORAGE_CONF": str(STORAGE_DIR / "storage.conf"),
}


def run(*command: str, quiet: bool = True) -> str:
    """Run a command and return its output. If it fails, raise AssertionError with the output."""
    result = subprocess.run(
        command,
        cwd=ROOT,
        env=os.environ | ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, f"{' '.join(command)}: {(result.stderr + result.stdout)[-3_000:]}"
    return result.stdout.strip() if quiet else result.stdout + result.stderr


def read_base_image_name() -> str:
    base_line = next(
        line for line in (ROOT / "cluster" / "Dockerfile").read_text().splitlines() if line.startswith("ARG BASE=")
    )
    return base_line.partition("=")[2]


def _install_python(version: str, root: Path) -> None:
    """Install Python in ``/usr/local`` below ``root``, without bytecode, as in the official image."""
    prefix = root / "usr" / "local"
    shutil.rmtree(prefix)  # micromamba refuses an existing directory.
    options = ["--yes", "--quiet", "--always-copy", "--channel=conda-forge", "--relocate-prefix=/usr/local"]
    run("micromamba", "create", *options, f"--prefix={prefix}", f"python={version}")
    for cache in list(prefix.rglob("__pycache__")):
        shutil.rmtree(cache)


def _build_base_image(name: str) -> None:
    STORAGE_DIR.mkdir(parents=True, exist_ok=True)
    options = f'driver = ""\ngraphroot = "{STORAGE_DIR}/graph"\nrunroot = "{STORAGE_DIR}/run"\n'
    (STORAGE_DIR / "storage.conf").write_text(f"[storage]\n{options}")
    if name in run("buildah", "images", "--format", "{{.Name}}:{{.Tag}}").splitlines():
        return
    python_version, _, debian_release = name.rpartition(":")[2].partition("-slim-")
    with tempfile.TemporaryDirectory() as directory:
        run("debootstrap", "--variant=minbase", "--include=ca-certificates,netbase,tzdata", debian_release, directory)
        shutil.rmtree(Path(directory, "var/lib/apt/lists"))
        _install_python(python_version, Path(directory))
        container = run("buildah", "from", "scratch")
        mount_point = run("buildah", "mount", container)
        run("cp", "-a", f"{directory}/.", mount_point)
        run("buildah", "umount", container)
        run("buildah", "commit", "--quiet", "--rm", container, name)


@functools.cache
def build() -> str:
    """Build the image and return its name."""
    for program in ("buildah", "debootstrap"):
        assert shutil.which(program), f"needs {program}: apt-get install -y {program}"
    assert shutil.which("micromamba"), "needs micromamba"
    _build_base_image(read_base_image_name())
    secrets = " ".join(f"--secret id={name},src={path}" for name, path in SECRETS.items() if path.exists())
    run("make", "image", f"IMAGE={IMAGE_NAME}", f"ARGS=--pull=never {secrets}")
    return IMAGE_NAME


class Container:
    """The image's mounted file system. Call ``remove`` to clean up."""

    def __init__(self) -> None:
        self._id = run("buildah", "from", "--pull=never", build())
        self.root = Path(run("buildah", "mount", self._id))

    def remove(self) -> None:
        run("buildah", "umount", self._id)
        run("buildah", "rm", self._id)
