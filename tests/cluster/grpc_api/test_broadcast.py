"""The ``Broadcast`` RPC between gateways and a node."""

import asyncio
from collections.abc import AsyncGenerator

from durable_streams_client.transport.grpc.transport import GrpcTransport, Said
from durable_streams_cluster.grpc_api import broadcast
from durable_streams_cluster.transport.broadcast import Broadcaster
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.auth.factories import looped
from tests.cluster.grpc_api.harness import served
from tests.support.virtual_time_node import settle


class Gateway:
    """A gateway with one open ``Broadcast`` call."""

    def __init__(self, target: str) -> None:
        self.transport = GrpcTransport([target])
        self.said: asyncio.Queue[Said] = asyncio.Queue()
        self.heard = self.transport.share(self._saying())

    async def _saying(self) -> AsyncGenerator[Said, None]:
        while True:
            yield await self.said.get()

    async def aclose(self) -> None:
        await self.heard.aclose()
        await self.transport.aclose()


@looped
async def test_gateways_hear_each_other_and_the_node() -> None:
    async with served() as node:
        here: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()
        node.calls._broadcaster.subscribe(here, lambda where, words: here.put_nowait((where, words)))
        one, other = Gateway(node.target), Gateway(node.target)
        first, second = asyncio.ensure_future(anext(one.heard)), asyncio.ensure_future(anext(other.heard))
        one.said.put_nowait([("a", b"one"), ("b", b"two")])
        assert [await here.get(), await here.get()] == [("a", b"one"), ("b", b"two")]
        while not second.done():  # The second gateway may have connected after the first messages were published.
            node.calls._broadcaster.publish(here, "c", b"three")
            await asyncio.wait([second], timeout=0.05)
        assert second.result()[-1] == ("c", b"three")
        assert ("c", b"three") in await first
        assert here.empty(), "a publisher must not receive its own messages"
        node.calls.drain()
        assert all([batch == [("c", b"three")] async for batch in one.heard]), "the call must end"
        assert set(node.calls._broadcaster._subscribers) == {here}
        one.said.put_nowait([("a", b"four")])
        await settle()
        assert one.said.qsize() == 1, "an ended call must not consume messages"
        await one.aclose()
        await other.aclose()


@looped
async def test_who_takes_nothing_loses_what_is_oldest() -> None:
    spreading, written, takes = Broadcaster(None), list[pb.BroadcastBatch](), asyncio.Event()
    call = broadcast.ShareCall(spreading)

    async def write(said: pb.BroadcastBatch) -> None:
        await takes.wait()
        written.append(said)

    running = asyncio.ensure_future(call.run(asyncio.Event().wait, write))
    await asyncio.sleep(0)
    for number in range(3 * broadcast.MOST_WAITING):
        call._hand_on([("a", b"%d" % number)])
    takes.set()
    await settle()
    assert written[-1].messages[0].payload == b"%d" % (3 * broadcast.MOST_WAITING - 1)
    call.end()
    await running
    assert spreading._subscribers == {}
