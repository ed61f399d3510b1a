"""Helpers that build the web examples as ``make`` does and serve them against a running cluster."""

import contextlib
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support import npm
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, free_ports, wait_until

EXAMPLES = ROOT / "examples"


def build_example(name: str, directory: Path) -> Path:
    """Copy an example into ``directory``, build its pages with the installed Node.js, and return the copy's path."""
    example_dir = directory / name
    shutil.copytree(EXAMPLES / name, example_dir, ignore=shutil.ignore_patterns("node_modules", "built"))
    shutil.copy(EXAMPLES / "__main__.py", directory)
    npm.build(example_dir)
    return example_dir


@contextlib.contextmanager
def serve_example(example_dir: Path, cluster: LocalCluster, env: Mapping[str, str]) -> Iterator[str]:
    """Run ``python examples NAME`` with additional environment variables, and yield its URL."""
    (port,) = free_ports(1)
    env = {
        "DURABLE_STREAMS_TARGET": ",".join(cluster.targets),
        "DURABLE_STREAMS_URL": ",".join(cluster.urls),
        "PORT": str(port),
        **env,
    }
    command = [sys.executable, str(example_dir.parent), example_dir.name]
    process = Process(command, clean_environment() | env, example_dir, example_dir / "stderr.log")
    try:
        wait_until(lambda: "Uvicorn running" in process.stderr or not process.running, "the example did not start")
        yield f"http://{LOOPBACK}:{port}"
        assert "Traceback" not in process.stderr, process.stderr
    finally:
        process.terminate() if process.running else None
