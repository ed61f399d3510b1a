"""Fixtures that run a scenario once with Python workers, and once with JavaScript workers."""

import sys
from pathlib import Path

import pytest

from tests.interop.worker.pools import running_pools
from tests.support import npm
from tests.support.server_process import LOOPBACK, running_server

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def server():
    with running_server("--in-memory") as node:
        yield node


@pytest.fixture(scope="module", params=["python", "javascript"])
def open_cluster_pools(request):
    """Yield a function that takes the gRPC targets and the URLs of a cluster, and returns ``running_pools``."""
    if request.param == "python":
        script = str(HERE / "pool_worker.py")
        yield lambda targets, _: running_pools(targets, [sys.executable, script, ",".join(targets)])
        return
    with npm.workspace(HERE / "pool_worker.mjs") as folder:
        script = str(folder / "pool_worker.mjs")
        yield lambda targets, urls: running_pools(targets, [*npm.commands()[0], script, ",".join(urls)])


@pytest.fixture
def open_pools(server, open_cluster_pools):
    return open_cluster_pools([f"{LOOPBACK}:{server.ports['grpc']}"], [server.url])
