"""A node without a quorum rejects gRPC and HTTP requests with a retryable error that guarantees no effect."""

import asyncio
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client import errors as e
from tests.support.cluster_process import PORT_STRIDE, kill, running_cluster
from tests.support.server_process import LOOPBACK, wait_until

pytestmark = pytest.mark.integration

TIMEOUT_S = 25.0
"""Longer than the 15 seconds for which a node waits for a leader."""


def get_readiness(url: str) -> str:
    return httpx.get(url).text


async def assert_unavailable(target: str) -> None:
    async with Client(target, timeout_s=TIMEOUT_S) as client:
        stream = client.stream("s", content_type="text/plain")
        calls = (stream.append("x"), stream.read(), stream.head(), client.stream("t").create(), stream.delete())
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, e.UnavailableError), error
            assert (error.retryable, error.maybe_applied) == (True, False)


async def test_requests_fail_as_unavailable_without_quorum(tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path) as cluster:
        leader = cluster.leader()
        survivor = next(name for name in cluster.names if name != leader)
        index = cluster.names.index(survivor)
        readiness_url = f"http://{LOOPBACK}:{cluster.base_port + PORT_STRIDE * index + 3}/readyz?verbose"
        async with Client(cluster.targets[index]) as client:
            await client.stream("s").create(content_type="text/plain", body="1")
        for name in cluster.names:
            if name != survivor:
                kill(cluster.pids[name])
        # Until the node notices that the leader is gone, it forwards requests, and their outcome is unknown.
        await asyncio.to_thread(
            wait_until, lambda: ", no leader" in get_readiness(readiness_url), "the node still reports a leader"
        )
        await asyncio.gather(assert_unavailable(cluster.targets[index]), assert_unavailable(cluster.urls[index]))
