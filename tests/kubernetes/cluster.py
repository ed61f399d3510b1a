"""A real one-node Kubernetes cluster that runs inside private namespaces."""

import contextlib
import json
import os
import select
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.e2e import image
from tests.support.server_process import ROOT

TOOLS = ROOT / ".cache" / "kubernetes"
SANDBOX_IMAGE = "localhost/sandbox:test"
NAMESPACES = ("--net", "--mount", "--uts", "--ipc", "--pid")
TIMEOUT_S = 300.0
"""Upper bound on any command or wait. It only fails a hung test."""


class Kubernetes:
    """A shell with administrator access to the cluster.

    Attributes:
        directory: The working directory of commands.
        env: The environment of commands.
    """

    def __init__(self, init_pid: int, directory: Path, env: dict[str, str]) -> None:
        self.directory = directory
        self.env = env
        self._init_pid = init_pid

    def spawn(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        """Start a process inside the namespaces, where it ends with the cluster. ``options`` go to ``Popen``."""
        enter = ("nsenter", f"--target={self._init_pid}", *NAMESPACES, f"--wdns={self.directory}")
        return subprocess.Popen([*enter, *command], env=self.env, text=True, **options)

    def run(self, script: str) -> str:
        """Run a Bash script and return its standard output. Raises AssertionError if one of its commands fails."""
        shell = ("timeout", str(TIMEOUT_S), "bash", "-euo", "pipefail", "-c", script)
        with self.spawn(*shell, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            output, errors = process.communicate()
        assert process.returncode == 0, f"exit code {process.returncode}:\n{script}\n{output}\n{errors}"
        return output

    def get(self, arguments: str) -> list[dict[str, Any]]:
        """Return the objects that ``kubectl get ARGUMENTS`` lists."""
        objects: list[dict[str, Any]] = json.loads(self.run(f"kubectl get {arguments} --output json"))["items"]
        return objects


@contextlib.contextmanager
def running_kubernetes(directory: Path, image_names: Sequence[str]) -> Iterator[Kubernetes]:
    """Start a cluster that has the project's image under each of ``image_names``.

    After a failure, ``directory/node`` keeps the logs of Kubernetes (``logs``) and of the pods (``var/log/pods``).
    """
    assert os.geteuid() == 0, "creating namespaces needs root"
    assert (TOOLS / ".installed").exists(), "Kubernetes is not installed: run `make test-nightly PART=kubernetes`"
    state = directory / "node"
    workspace = directory / "workspace"
    state.mkdir()
    workspace.mkdir()
    programs = (Path(sys.executable).parent, TOOLS / "conda" / "bin", TOOLS / "debian" / "usr" / "bin")
    env = {
        "PATH": ":".join(map(str, (*programs, "/usr/sbin:/usr/bin:/sbin:/bin"))),
        "HOME": str(state),
        "KUBECONFIG": str(state / "kubeconfig"),
    }
    archives = _export_images(state, image_names[0])
    isolate = ("unshare", *NAMESPACES, "--fork", "--kill-child", "--mount-proc", "--propagation=private")
    log = state / "node.log"
    with (
        log.open("w") as errors,
        subprocess.Popen(
            [*isolate, "bash", Path(__file__).with_name("node.sh"), *archives],
            cwd=state,
            env=env | {"CNI_PLUGINS": str(TOOLS / "debian" / "usr" / "lib" / "cni"), "SANDBOX_IMAGE": SANDBOX_IMAGE},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
        ) as node,
    ):
        assert node.stdout is not None
        if not select.select([node.stdout], [], [], TIMEOUT_S)[0] or node.stdout.readline() != b"ready\n":
            node.kill()
            raise AssertionError(f"Kubernetes did not start; see {state / 'logs'}\n{log.read_text()[-3_000:]}")
        init_pid = int(Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text())
        kubernetes = Kubernetes(init_pid, workspace, env)
        for name in image_names[1:]:
            kubernetes.run(f"ctr --namespace k8s.io images tag {image_names[0]} {name}")
        try:
            with _running_backends(kubernetes):
                yield kubernetes
        except BaseException:
            print(kubernetes.run("kubectl get pods,jobs,pvc,events --all-namespaces | tail -n 150"))
            raise
    shutil.rmtree(state)


@contextlib.contextmanager
def _running_backends(kubernetes: Kubernetes) -> Iterator[None]:
    """Run a bucket and a database, and add their addresses and credentials to the environment of commands."""
    command = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.kubernetes.backends")
    with kubernetes.spawn(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as backends:
        assert backends.stdout is not None
        variables = backends.stdout.readline()
        assert variables, "SeaweedFS or PostgreSQL did not start"
        kubernetes.env |= json.loads(variables)
        yield


def _export_images(directory: Path, name: str) -> list[Path]:
    """Write archives of the project's image, as ``name``, and of the image that holds a pod's namespaces open."""
    project = directory / "project.tar"
    sandbox = directory / "sandbox.tar"
    image.run("buildah", "push", image.build(), f"docker-archive:{project}:{name}")
    (busybox,) = (TOOLS / "debian").glob("**/bin/busybox")
    container = image.run("buildah", "from", "scratch")
    image.run("buildah", "copy", container, str(busybox), "/sleep")
    image.run("buildah", "config", "--user=65535", '--entrypoint=["/sleep", "inf"]', container)
    image.run("buildah", "commit", "--rm", container, f"docker-archive:{sandbox}:{SANDBOX_IMAGE}")
    return [project, sandbox]
