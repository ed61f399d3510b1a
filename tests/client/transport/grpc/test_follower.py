"""The SDK's multiplexed live reads, against an in-process node."""

import asyncio

import pytest

from durable_streams_client.errors import BadRequestError, ClientClosedError, StreamNotFoundError, UnavailableError
from durable_streams_client.transport.grpc import follower
from durable_streams_client.transport.grpc.follower import WINDOW_BYTES
from durable_streams_client.types import NOW
from durable_streams_cluster.grpc_api import follow
from tests.cluster.gateway.harness import append, running_gateway
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")

BODY = b"x" * 200_000


async def test_slow_consumer_does_not_block_others_and_loses_nothing() -> None:
    async with running_gateway() as gateway:
        slow, fast = (gateway.transport.follow("s", NOW, 0) for _ in range(2))
        await asyncio.gather(anext(slow), anext(fast))
        for _ in range(30):
            await append(gateway, BODY)
            assert (await anext(fast)).data == BODY
        sizes: list[int] = []
        while sum(sizes) < 30 * len(BODY):
            sizes.append(len((await anext(slow)).data))
        buffered = next(index for index, size in enumerate(sizes) if size > len(BODY))
        assert buffered * len(BODY) <= WINDOW_BYTES + len(BODY), "the rest must be read later, in larger pages"
        assert gateway.node.call_counts["Follow"] == 1


async def test_failure_of_one_read_does_not_affect_others() -> None:
    async with running_gateway() as gateway:
        pages = gateway.transport.follow("s", NOW, 0)
        await anext(pages)
        for path, error in (("missing", StreamNotFoundError), ("x" * 3_000_000, BadRequestError)):
            with pytest.raises(error):
                await anext(gateway.transport.follow(path, NOW, 0))
        await append(gateway, b"x")
        assert (await anext(pages)).data == b"x"
        await settle()
        assert gateway.world.metrics.live_readers["follow"] == 1


async def test_call_ends_with_its_last_read() -> None:
    async with running_gateway() as gateway:
        reads = [gateway.transport.follow("s", NOW, 0) for _ in range(2)]
        await asyncio.gather(*map(anext, reads))
        for read, open_calls in zip(reads, (1, 0), strict=True):
            await read.aclose()
            await append(gateway, b"x")
            await settle()
            assert sum(call.name == "Follow" for call in gateway.node.open_calls) == open_calls


@pytest.mark.parametrize("error", [UnavailableError, ClientClosedError])
async def test_end_of_call_fails_all_reads(error: type[Exception]) -> None:
    async with running_gateway() as gateway:
        reads = [gateway.transport.follow("s", NOW, 0) for _ in range(2)]
        await asyncio.gather(*map(anext, reads))
        if error is ClientClosedError:
            await gateway.transport.aclose()
        else:
            gateway.node.abort_calls()
        for pages in reads:
            with pytest.raises(error):
                await anext(pages)


async def test_full_call_does_not_block_further_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    assert follower.MAX_READS_PER_CALL == follow.MAX_READS_PER_CALL
    for module in (follower, follow):
        monkeypatch.setattr(module, "MAX_READS_PER_CALL", 2)
    async with running_gateway() as gateway:
        reads = [gateway.transport.follow("s", NOW, 0) for _ in range(3)]
        await asyncio.gather(*map(anext, reads))
        await append(gateway, b"x")
        assert [(await anext(pages)).data for pages in reads] == [b"x"] * 3
