"""A minimal container runtime.

It runs a pod on the image's read-only file system, as the pod's user, in the pod's network namespace. Unlike a real
runtime, it has no memory or CPU limits, no seccomp and no PID namespace.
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
    """A running or exited container."""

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
        """Run a command in the container, like ``kubectl exec``, and return its exit code and output."""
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
        """Terminate the container like the kubelet (preStop hook, then SIGTERM) and return its exit code.

        Raises:
            TimeoutError: The container did not exit within its grace period.
        """
        async with asyncio.timeout(self.pod.grace_s):
            if self.pod.pre_stop:
                code, said = await self.execute(*self.pod.pre_stop)
                assert code == 0, said
            self._process.send_signal(signal.SIGTERM)
            return await self.ended()

    async def kill(self) -> None:
        """Kill the container with SIGKILL."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self.ended()


def environment(pod: Pod) -> dict[str, str]:
    """Return the image's environment, overridden by the pod's."""
    return {"PATH": PATH, "HOME": "/", "PYTHONDONTWRITEBYTECODE": "1"} | dict(pod.env)


async def start(
    pod: Pod, root: Path, namespace: Sequence[str], folder: Path, volumes: Path, hosts: Mapping[str, Sequence[str]]
) -> Running:
    """Start the container.

    Args:
        pod: The pod to run.
        root: The image's root file system.
        namespace: The command prefix that enters the pod's network namespace.
        folder: A scratch directory for this run.
        volumes: The directory that holds persistent volumes.
        hosts: Host names by IP address.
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
    """Create the mount sources, and return a shell script that mounts them and executes the pod's command."""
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
        # The image lacks these mount points. A real runtime creates them in the container's writable layer; here they
        # are created in the root file system that all pods share.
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
    if pod.volumes_of is not None:  # Like the kubelet: owned by root and writable by the group.
        os.chown(place, 0, pod.volumes_of)
        place.chmod(0o2775)
    else:
        os.chown(place, pod.user, pod.group)
    return place
