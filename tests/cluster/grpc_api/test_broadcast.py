"""The ``Broadcast`` RPC between gateways and a node."""

import asyncio
from collections.abc import AsyncGenerator

from durable_streams_client.transport.grpc.transport import Broadcasts, GrpcTransport
from durable_streams_cluster.grpc_api import broadcast
from durable_streams_cluster.transport.broadcast import Broadcaster
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import grpc_node
from tests.support.virtual_time_node import settle


class FakeGateway:
    """A gateway with one open ``Broadcast`` call."""

    def __init__(self, target: str) -> None:
        self.transport = GrpcTransport([target])
        self.outgoing: asyncio.Queue[Broadcasts] = asyncio.Queue()
        self.incoming = self.transport.broadcast(self._outgoing_batches())

    async def _outgoing_batches(self) -> AsyncGenerator[Broadcasts, None]:
        while True:
            yield await self.outgoing.get()

    async def aclose(self) -> None:
        await self.incoming.aclose()
        await self.transport.aclose()


async def test_relays_messages_between_gateways_and_node() -> None:
    async with grpc_node() as node:
        local_inbox: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()
        node.handlers._broadcaster.subscribe(
            local_inbox, lambda topic, payload: local_inbox.put_nowait((topic, payload))
        )
        one, other = FakeGateway(node.target), FakeGateway(node.target)
        first, second = asyncio.ensure_future(anext(one.incoming)), asyncio.ensure_future(anext(other.incoming))
        one.outgoing.put_nowait([("a", b"one"), ("b", b"two")])
        assert [await local_inbox.get(), await local_inbox.get()] == [("a", b"one"), ("b", b"two")]
        while not second.done():  # The second gateway may have connected after the first messages were published.
            node.handlers._broadcaster.publish(local_inbox, "c", b"three")
            await asyncio.wait([second], timeout=0.05)
        assert second.result()[-1] == ("c", b"three")
        assert ("c", b"three") in await first
        assert local_inbox.empty(), "a publisher must not receive its own messages"
        node.handlers.drain()
        assert all([batch == [("c", b"three")] async for batch in one.incoming]), "the call must end"
        assert set(node.handlers._broadcaster._subscribers) == {local_inbox}
        one.outgoing.put_nowait([("a", b"four")])
        await settle()
        assert one.outgoing.qsize() == 1, "an ended call must not consume messages"
        await one.aclose()
        await other.aclose()


async def test_drops_oldest_batches_for_stalled_gateway() -> None:
    broadcaster, written, can_write = Broadcaster(None), list[pb.BroadcastBatch](), asyncio.Event()
    call = broadcast.BroadcastCall(broadcaster)

    async def write(batch: pb.BroadcastBatch) -> None:
        await can_write.wait()
        written.append(batch)

    run_task = asyncio.ensure_future(call.run(asyncio.Event().wait, write))
    await asyncio.sleep(0)
    for number in range(3 * broadcast.MAX_QUEUED_BATCHES):
        call._enqueue([("a", b"%d" % number)])
    can_write.set()
    await settle()
    assert written[-1].messages[0].payload == b"%d" % (3 * broadcast.MAX_QUEUED_BATCHES - 1)
    call.end()
    await run_task
    assert broadcaster._subscribers == {}
