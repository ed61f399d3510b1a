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


class ContainerProcess:
    """A running or exited container."""

    def __init__(self, pod: Pod, process: asyncio.subprocess.Process, log: Path) -> None:
        self.pod = pod
        self.log = log
        self._process = process

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process.returncode is None

    async def wait(self) -> int:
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
        output, _ = await child.communicate()
        assert child.returncode is not None
        return child.returncode, output.decode()

    async def stop(self) -> int:
        """Terminate the container like the kubelet (preStop hook, then SIGTERM) and return its exit code.

        Raises:
            TimeoutError: The container did not exit within its grace period.
        """
        async with asyncio.timeout(self.pod.grace_s):
            if self.pod.pre_stop:
                code, output = await self.execute(*self.pod.pre_stop)
                assert code == 0, output
            self._process.send_signal(signal.SIGTERM)
            return await self.wait()

    async def kill(self) -> None:
        """Kill the container with SIGKILL."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self.wait()


def environment(pod: Pod) -> dict[str, str]:
    """Return the image's environment, overridden by the pod's."""
    return {"PATH": PATH, "HOME": "/", "PYTHONDONTWRITEBYTECODE": "1"} | dict(pod.env)


async def start(
    pod: Pod, root: Path, namespace: Sequence[str], directory: Path, volumes: Path, hosts: Mapping[str, Sequence[str]]
) -> ContainerProcess:
    """Start the container.

    Args:
        pod: The pod to run.
        root: The image's root file system.
        namespace: The command prefix that enters the pod's network namespace.
        directory: A scratch directory for this run.
        volumes: The directory that holds persistent volumes.
        hosts: Host names by IP address.
    """
    script = _prepare_start_script(pod, root, directory, volumes, hosts)
    log = directory / "log"
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *namespace,
            *("unshare", "--mount", "sh", "-c", script),
            env=environment(pod) | {"PATH": f"{PATH}:/usr/sbin:/sbin"},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=asyncio.subprocess.STDOUT,
        )
    return ContainerProcess(pod, process, log)


def _prepare_start_script(
    pod: Pod, root: Path, directory: Path, volumes: Path, hosts: Mapping[str, Sequence[str]]
) -> str:
    """Create the mount sources, and return a shell script that mounts them and executes the pod's command."""
    directory.mkdir(parents=True)
    rootfs = directory / "root"
    rootfs.mkdir()
    (directory / "hosts").write_text(
        "127.0.0.1 localhost\n" + "".join(f"{a} {' '.join(n)}\n" for a, n in hosts.items())
    )
    lines = [
        "set -e",
        "mount --make-rprivate /",
        f"mount --bind {root} {rootfs}",
        f"mount --bind {directory}/hosts {rootfs}/etc/hosts",
        f"mount -t proc proc {rootfs}/proc",
        f"mount --rbind /dev {rootfs}/dev",
    ]
    for number, mount in enumerate(pod.mounts):
        # The image lacks these mount points. A real runtime creates them in the container's writable layer; here they
        # are created in the root file system that all pods share.
        (root / mount.path.lstrip("/")).mkdir(parents=True, exist_ok=True)
        source = _create_mount_source(pod, mount, directory / f"mount{number}", volumes)
        lines.append(f"mount --bind {source} {rootfs}{mount.path}")
        if mount.read_only:
            lines.append(f"mount -o remount,bind,ro {rootfs}{mount.path}")
    entrypoint = ["sh", "-c", f'cd {pod.working_dir} && exec "$@"', "sh", *pod.command]
    groups = [] if pod.fs_group is None else [f"--groups={pod.fs_group}"]
    command = ["chroot", f"--userspec={pod.user}:{pod.group}", *groups, str(rootfs), *entrypoint]
    return "\n".join([*lines, f"mount -o remount,bind,ro {rootfs}", f"exec {shlex.join(command)}"])


def _create_mount_source(pod: Pod, mount: Mount, scratch_dir: Path, volumes: Path) -> Path:
    source = volumes / mount.claim if mount.claim else scratch_dir
    source.mkdir(exist_ok=True)
    for name, text in (mount.files or {}).items():
        (source / name).write_text(text)
    if pod.fs_group is not None:  # Like the kubelet: owned by root and writable by the group.
        os.chown(source, 0, pod.fs_group)
        source.chmod(0o2775)
    else:
        os.chown(source, pod.user, pod.group)
    return source
