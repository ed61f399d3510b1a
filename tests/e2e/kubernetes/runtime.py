"""Runs a pod: the image's files, read-only, as the user that it asks for, in the network namespace of its address.

What a container runtime does and this does not: limits of memory and CPU, seccomp, a namespace of processes.
"""

import asyncio
import contextlib
import os
import shlex
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.e2e.kubernetes.pods import Mount, Pod

PATH = "/opt/durable-streams/bin:/usr/local/bin:/usr/bin:/bin"


class Running:
    """A container that runs, or did."""

    def __init__(self, pod: Pod, process: asyncio.subprocess.Process, log: Path) -> None:
        self.pod = pod
        self.log = log
        self._process = process

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def runs(self) -> bool:
        return self._process.returncode is None

    async def ended(self) -> int:
        return await self._process.wait()

    async def execute(self, *command: str) -> tuple[int, str]:
        """As ``kubectl exec``: in the pod's files and network, as its user; the exit code, and what was said."""
        pod = self.pod
        enter = ["nsenter", "--target", str(self.pid), "--mount", "--net", "--root", f"--wd={pod.working_dir}"]
        user = ["--setuid", str(pod.user), "--setgid", str(pod.group), "--"]
        child = await asyncio.create_subprocess_exec(
            *enter,
            *user,
            *command,
            env=environment(pod),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        said, _ = await child.communicate()
        assert child.returncode is not None
        return child.returncode, said.decode()

    async def stop(self) -> int:
        """As the kubelet ends it: preStop, SIGTERM, the grace period. Raises AssertionError: that was too short."""
        async with asyncio.timeout(self.pod.grace_s):
            if self.pod.pre_stop:
                code, said = await self.execute(*self.pod.pre_stop)
                assert code == 0, said
            self._process.send_signal(signal.SIGTERM)
            return await self.ended()

    async def kill(self) -> None:
        """End it at once."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self.ended()


def environment(pod: Pod) -> dict[str, str]:
    """What the image sets, and what the pod adds."""
    return {"PATH": PATH, "HOME": "/", "PYTHONDONTWRITEBYTECODE": "1"} | dict(pod.env)


async def start(
    pod: Pod, root: Path, namespace: Sequence[str], folder: Path, volumes: Path, hosts: Mapping[str, Sequence[str]]
) -> Running:
    """Start the container.

    Args:
        pod: What runs.
        root: The image's files.
        namespace: Words that run a program in a network namespace.
        folder: For this run of it.
        volumes: Where claims are.
        hosts: Names by address.
    """
    script = _prepare(pod, root, folder, volumes, hosts)
    log = folder / "log"
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *namespace,
            *("unshare", "--mount", "sh", "-c", script),
            env=environment(pod) | {"PATH": f"{PATH}:/usr/sbin:/sbin"},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=asyncio.subprocess.STDOUT,
        )
    return Running(pod, process, log)


def _prepare(pod: Pod, root: Path, folder: Path, volumes: Path, hosts: Mapping[str, Sequence[str]]) -> str:
    """Make the folders and files; returns what puts them in their places, and then becomes the program."""
    folder.mkdir(parents=True)
    place = folder / "root"
    place.mkdir()
    (folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{a} {' '.join(n)}\n" for a, n in hosts.items()))
    lines = [
        "set -e",
        "mount --make-rprivate /",
        f"mount --bind {root} {place}",
        f"mount --bind {folder}/hosts {place}/etc/hosts",
        f"mount -t proc proc {place}/proc",
        f"mount --rbind /dev {place}/dev",
    ]
    for number, mount in enumerate(pod.mounts):
        # The image has no such places: a runtime makes them in its layer above it. Here below, once, for all pods.
        (root / mount.path.lstrip("/")).mkdir(parents=True, exist_ok=True)
        source = _source(pod, mount, folder / f"mount{number}", volumes)
        lines.append(f"mount --bind {source} {place}{mount.path}")
        if mount.read_only:
            lines.append(f"mount -o remount,bind,ro {place}{mount.path}")
    entered = ["sh", "-c", f'cd {pod.working_dir} && exec "$@"', "sh", *pod.command]
    groups = [] if pod.volumes_of is None else [f"--groups={pod.volumes_of}"]
    command = ["chroot", f"--userspec={pod.user}:{pod.group}", *groups, str(place), *entered]
    return "\n".join([*lines, f"mount -o remount,bind,ro {place}", f"exec {shlex.join(command)}"])


def _source(pod: Pod, mount: Mount, own: Path, volumes: Path) -> Path:
    place = volumes / mount.claim if mount.claim else own
    place.mkdir(exist_ok=True)
    for name, text in (mount.files or {}).items():
        (place / name).write_text(text)
    if pod.volumes_of is not None:  # As the kubelet has it: root's, and the group writes.
        os.chown(place, 0, pod.volumes_of)
        place.chmod(0o2775)
    else:
        os.chown(place, pod.user, pod.group)
    return place
