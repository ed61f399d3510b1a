"""A client with a single seed discovers the other nodes and survives the loss of the seed."""

import asyncio
import random
from pathlib import Path

import pytest

from durable_streams_client import Client
from durable_streams_client.transport.grpc.transport import GrpcTransport
from tests.support.cluster_process import kill, running_cluster

pytestmark = pytest.mark.integration


async def wait_for_leader_route(transport: GrpcTransport, leader: str) -> None:
    async with asyncio.timeout(20):
        while transport._table.default.leader != leader:  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(0.01)


async def test_discovers_cluster_from_one_seed(tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path) as cluster:
        leader = cluster.leader()
        targets = dict(zip(cluster.names, cluster.targets, strict=True))
        seed = random.choice([name for name in cluster.names if name != leader])
        async with Client(targets[seed]) as client:
            assert isinstance(client.session.transport, GrpcTransport)
            stream = client.stream("s")
            await stream.create(content_type="text/plain", body="1 ")
            await wait_for_leader_route(client.session.transport, targets[leader])
            await stream.append("2 ")
            kill(cluster.pids[seed])
            await stream.append("3")  # It would have an unknown outcome if the writer were still on the seed.
            assert (await stream.read()).data == b"1 2 3"
