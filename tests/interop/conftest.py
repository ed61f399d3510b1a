"""Server fixtures for the tests of the official clients."""

import contextlib
from collections.abc import Iterator

import pytest

from tests.support.cluster_process import running_cluster
from tests.support.load_balancer import running_load_balancer
from tests.support.server_process import running_server


@pytest.fixture(scope="module", params=["one node", "three nodes, round robin"])
def base_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        if request.param == "one node":
            yield stack.enter_context(running_server("--long-poll-timeout", "500ms")).url
        else:
            cluster = stack.enter_context(running_cluster(long_poll_timeout="500ms"))
            yield stack.enter_context(running_load_balancer(cluster.urls)).url
