"""Helpers that build the web examples as ``make`` does and serve them."""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support import npm
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, free_ports

EXAMPLES = ROOT / "examples"


def build_example(name: str, directory: Path, additions: Path | None = None) -> Path:
    """Copy an example into ``directory``, build its pages with the installed Node.js, and return the copy's path.

    The files under ``additions`` are added to the copy before the build.
    """
    examples_dir = directory / "examples"
    example_dir = examples_dir / name
    shutil.copytree(EXAMPLES / name, example_dir, ignore=shutil.ignore_patterns("node_modules", "built", ".next"))
    if additions:
        shutil.copytree(additions, example_dir, dirs_exist_ok=True)
    for script in ("__main__.py", "run_backend.py"):
        shutil.copy(EXAMPLES / script, examples_dir)
    shutil.copytree(EXAMPLES / "shared", examples_dir / "shared")
    (directory / "client").symlink_to(ROOT / "client")  # An example can refer to client/js by a relative path.
    npm.build(example_dir)
    return example_dir


@contextlib.contextmanager
def launch_example(example_dir: Path, env: Mapping[str, str], *arguments: str) -> Iterator[tuple[Process, str]]:
    """Run ``python examples NAME`` with additional environment variables, and yield the process and its URL."""
    (port,) = free_ports(1)
    command = [sys.executable, str(example_dir.parent), example_dir.name, *arguments]
    with tempfile.TemporaryDirectory(dir=example_dir.parent) as scratch:
        env = {**clean_environment(), "PORT": str(port), **env}
        process = Process(command, env, Path(scratch), Path(scratch, "stderr.log"), interactive=True)
        try:
            process.wait_line("open http")
            yield process, f"http://{LOOPBACK}:{env['PORT']}"
        finally:
            process.terminate()


def press_ctrl_c(process: Process) -> str:
    """Interrupt a launched example, and return all of its error output. Its children run in other sessions."""
    os.kill(process.pid, signal.SIGINT)
    assert process.wait() == 0, process.stderr
    return process.stderr


def addresses(cluster: LocalCluster) -> dict[str, str]:
    """Return the environment variables that make an example use a running cluster."""
    return {"DURABLE_STREAMS_TARGET": ",".join(cluster.targets), "DURABLE_STREAMS_URL": ",".join(cluster.urls)}


@contextlib.contextmanager
def serve_example(example_dir: Path, cluster: LocalCluster, env: Mapping[str, str]) -> Iterator[str]:
    """Serve an example against a running cluster, and yield its URL."""
    with launch_example(example_dir, {**addresses(cluster), **env}) as (process, url):
        yield url
        assert "Traceback" not in process.stderr, process.stderr
