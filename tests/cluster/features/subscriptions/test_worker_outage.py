"""The SDK's worker against three shards, one of which goes down between a read and its acknowledgement."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Mapping
from typing import Any, TypeVar
from uuid import uuid4

import pytest

from durable_streams_client.errors import NoWorkError, UnavailableError
from durable_streams_client.subscriptions.worker import Worker, WorkItem
from durable_streams_client.types import NOW, Page, StreamAck, SubscriptionLeaseGrant, SubscriptionLeaseRef
from durable_streams_cluster.api import interface
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.interface import OnBehalfOf
from durable_streams_cluster.streams import offsets
from tests.client.fake_transport import make_client
from tests.cluster.features.subscriptions.harness import JSON
from tests.cluster.features.subscriptions.test_sharding import Cluster, running_cluster

pytestmark = pytest.mark.loop("virtual")

T = TypeVar("T")
PRINCIPAL = OnBehalfOf(UNRESTRICTED_PRINCIPAL.scopes.texts, None)


class DirectTransport:
    """A transport that calls shard 2's node. Like the HTTP transport, it does not know the shards."""

    def __init__(self, cluster: Cluster) -> None:
        self.subscriptions = self
        self._node = cluster.nodes[2]

    def shard_of(self, path: str) -> int:
        return 0

    async def claim(self, name: str, worker: str, idempotency_key: str, timeout_s: float) -> SubscriptionLeaseGrant:
        return await _call(self._node.api.claim(name, worker, PRINCIPAL, idempotency_key), timeout_s)

    async def ack(
        self, lease: SubscriptionLeaseRef, offsets: Mapping[str, str], timeout_s: float, *, done: bool
    ) -> bool:
        acks = [StreamAck(path, offset) for path, offset in offsets.items()]
        return await _call(self._node.api.ack(lease, acks, uuid4().hex, done=done), timeout_s)

    async def read(self, path: str, offset: str, *_: Any) -> Page:
        at = interface.OffsetSentinel(offset) if offset in ("-1", NOW) else offsets.parse(offset)
        page = await _call(self._node.streams.read(path, at), None)
        assert isinstance(page, interface.Page)
        return Page(tuple(page.bodies), str(page.start), str(page.next), page.up_to_date, page.closed, JSON)

    async def follow(self, path: str, offset: str, *_: Any) -> AsyncGenerator[Page, None]:
        while True:
            await asyncio.sleep(0.1)
            if (page := await self.read(path, offset)).bodies:
                offset = page.next_offset
                yield page


async def _call(request: Awaitable[T], timeout_s: float | None) -> T:
    try:
        return await asyncio.wait_for(request, timeout_s)
    except (Unavailable, TimeoutError) as error:
        raise UnavailableError(str(error)) from error
    except SubscriptionError as error:
        if error.code == "NO_PENDING_WORK":
            raise NoWorkError(str(error)) from error
        raise


async def test_worker_continues_on_healthy_shards_when_its_ack_needs_a_down_shard() -> None:
    async with running_cluster() as cluster:
        down, _, healthy = cluster.paths
        await cluster.subscribe()
        await cluster.write(down, 1)
        await cluster.write(healthy, 1)
        seen: dict[str, list[int]] = {down: [], healthy: []}

        async def handle(work: WorkItem) -> None:
            seen[work.path] += work.json()
            if seen == {down: [1], healthy: [1]}:
                cluster.deployment.cut(0)

        session = make_client(DirectTransport(cluster)).session
        async with Worker(
            session, wake_stream=cluster.wake_stream, subscription=cluster.name, name="Ada", max_bytes=0, idle_s=None
        ) as worker:
            running = asyncio.ensure_future(worker.run(handle))
            await asyncio.sleep(1)
            await cluster.write(down, 2)
            await cluster.write(healthy, 2)
            await asyncio.sleep(5)  # The lease lasts ten minutes.
            assert seen == {down: [1], healthy: [1, 2]}
            assert not cluster.subscription.pending, "the healthy shard's offsets are acknowledged"
            assert down not in cluster.subscription.links
            cluster.deployment.heal(0)
            await asyncio.sleep(20)
            assert seen == {down: [1, 2], healthy: [1, 2]}
            await cluster.assert_idle()
            running.cancel()
            await asyncio.wait({running})
