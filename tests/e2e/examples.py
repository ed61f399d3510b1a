"""Helpers that build the web examples as ``make`` does and serve them against a running cluster."""

import contextlib
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support import npm
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, free_ports, until

EXAMPLES = ROOT / "examples"


def built(name: str, folder: Path) -> Path:
    """Copy an example into ``directory``, build its pages with the installed Node.js, and return the copy's path."""
    place = folder / name
    shutil.copytree(EXAMPLES / name, place, ignore=shutil.ignore_patterns("node_modules", "built"))
    shutil.copy(EXAMPLES / "__main__.py", folder)
    npm.build(place)
    return place


@contextlib.contextmanager
def served(place: Path, cluster: LocalCluster, told: Mapping[str, str]) -> Iterator[str]:
    """Run ``python examples NAME`` with additional environment variables, and yield its URL."""
    (port,) = free_ports(1)
    told = {
        "DURABLE_STREAMS_TARGET": ",".join(cluster.targets),
        "DURABLE_STREAMS_URL": ",".join(cluster.urls),
        "PORT": str(port),
        **told,
    }
    command = [sys.executable, str(place.parent), place.name]
    process = Process(command, clean_environment() | told, place, place / "stderr.log")
    try:
        until(lambda: "Uvicorn running" in process.errors or not process.running, "the example did not start")
        yield f"http://{LOOPBACK}:{port}"
        assert "Traceback" not in process.errors, process.errors
    finally:
        process.terminate() if process.running else None
