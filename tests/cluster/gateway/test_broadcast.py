"""Tests of the gateway's broadcast client."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator

from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.grpc.transport import Said
from durable_streams_cluster.gateway import broadcast as module
from durable_streams_cluster.gateway.broadcast import SharedWords
from tests.support.virtual_time_node import simulate


class Nodes:
    """A transport whose first call fails immediately and whose second call ends after one batch."""

    def __init__(self) -> None:
        self.calls = 0
        self.said = list[Said]()

    async def share(self, said: AsyncIterator[Said]) -> AsyncGenerator[Said, None]:
        self.calls += 1
        if self.calls == 1:
            raise UnavailableError("no node is reachable")
        yield [("a", b"hello")]
        async for each in said:
            self.said.append(each)
            if self.calls == 2:
                return


def test_it_calls_again_and_tells_what_waited() -> None:
    async def main() -> None:
        nodes, heard = Nodes(), list[tuple[str, bytes]]()
        words = SharedWords(nodes)
        running = asyncio.ensure_future(words.run(lambda topic, payload: heard.append((topic, payload))))
        words.say("a", b"one")
        words.say("b", b"two")
        await asyncio.sleep(1)
        assert nodes.said == [[("a", b"one"), ("b", b"two")]]
        words.say("a", b"three")
        await asyncio.sleep(1)
        assert nodes.said[1:] == [[("a", b"three")]]
        assert heard == [("a", b"hello")] * 2
        running.cancel()
        for _ in range(20):
            words.say("a", b"x" * (module.MOST_BYTES // 10))
        assert len(words._said) == 11

    simulate(main)
