"""Tests of the gateway's broadcast client."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator

import pytest

from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.grpc.transport import Broadcasts
from durable_streams_cluster.gateway import broadcast as module
from durable_streams_cluster.gateway.broadcast import BroadcastClient

pytestmark = pytest.mark.loop("virtual")


class FlakyTransport:
    """A transport whose first call fails immediately and whose second call ends after one batch."""

    def __init__(self) -> None:
        self.calls = 0
        self.batches = list[Broadcasts]()

    async def broadcast(self, outgoing: AsyncIterator[Broadcasts]) -> AsyncGenerator[Broadcasts, None]:
        self.calls += 1
        if self.calls == 1:
            raise UnavailableError("no node is reachable")
        yield [("a", b"hello")]
        async for batch in outgoing:
            self.batches.append(batch)
            if self.calls == 2:
                return


async def test_reconnects_and_sends_queued_messages() -> None:
    transport, received = FlakyTransport(), list[tuple[str, bytes]]()
    client = BroadcastClient(transport)
    run_task = asyncio.ensure_future(client.run(lambda topic, payload: received.append((topic, payload))))
    client.publish("a", b"one")
    client.publish("b", b"two")
    await asyncio.sleep(1)
    assert transport.batches == [[("a", b"one"), ("b", b"two")]]
    client.publish("a", b"three")
    await asyncio.sleep(1)
    assert transport.batches[1:] == [[("a", b"three")]]
    assert received == [("a", b"hello")] * 2
    run_task.cancel()
    for _ in range(20):
        client.publish("a", b"x" * (module.MAX_QUEUED_BYTES // 10))
    assert len(client._queue) == 10
