"""Turn-taking between the producers of one client."""

import asyncio

import pytest

from durable_streams_client import Producer
from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.send_window import PERMIT_TIMEOUT_S, WINDOW_BATCHES
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.support.virtual_time_node import simulate

pytestmark = pytest.mark.loop("virtual")


async def fill_window(fake: FakeTransport, waiting: int) -> list[Producer]:
    """Append one record with each of enough producers to fill the window and leave ``waiting`` of them in the queue."""
    client = make_client(fake)
    producers = [
        client.stream(str(number), content_type="text/plain").producer() for number in range(WINDOW_BATCHES + waiting)
    ]
    for producer in producers:
        await producer.append("a")
    await settle()
    assert len(fake.appends) == WINDOW_BATCHES
    return producers


def sent_after_window(fake: FakeTransport) -> list[tuple[int, bytes]]:
    return [(int(request.path), request.body) for request, _ in fake.appends[WINDOW_BATCHES:]]


async def test_waiting_producers_take_turns_and_keep_collecting_records() -> None:
    fake = FakeTransport()
    producers = await fill_window(fake, waiting=1)
    await producers[0].append("b")
    await producers[-1].append("b")
    fake.respond(0, "1")
    await settle()
    assert sent_after_window(fake) == [(WINDOW_BATCHES, b"ab")]
    fake.respond(1, "1")
    await settle()
    assert sent_after_window(fake) == [(WINDOW_BATCHES, b"ab"), (0, b"b")]


async def test_full_window_does_not_delay_other_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeTransport()
    monkeypatch.setattr(fake, "shard_of", lambda path: int(path == "elsewhere"))
    client = make_client(fake)
    for path in (*map(str, range(WINDOW_BATCHES + 1)), "elsewhere"):
        await client.stream(path, content_type="text/plain").producer().append("a")
    await settle()
    assert len(fake.appends) == WINDOW_BATCHES + 1
    assert "elsewhere" in {request.path for request, _ in fake.appends}


async def test_stalled_batches_lose_their_permits() -> None:
    fake = FakeTransport()
    await fill_window(fake, waiting=WINDOW_BATCHES + 1)
    await asyncio.sleep(1.5 * PERMIT_TIMEOUT_S)
    assert len(fake.appends) == 2 * WINDOW_BATCHES
    await asyncio.sleep(PERMIT_TIMEOUT_S)
    assert len(fake.appends) == 2 * WINDOW_BATCHES + 1


async def test_flush_bypasses_window_and_gives_up_its_turn() -> None:
    fake = FakeTransport()
    producers = await fill_window(fake, waiting=2)
    flushing = asyncio.ensure_future(producers[-2].flush())
    await settle()
    assert sent_after_window(fake) == [(WINDOW_BATCHES, b"a")]
    fake.respond(0, "1")
    fake.respond(WINDOW_BATCHES, "1")
    await flushing
    await settle()
    assert sent_after_window(fake) == [(WINDOW_BATCHES, b"a"), (WINDOW_BATCHES + 1, b"a")]


def test_producer_on_another_event_loop_fails_instead_of_waiting() -> None:
    async def main() -> Producer:
        first, *_ = await fill_window(FakeTransport(), waiting=1)
        return first._stream.producer()

    async def append(producer: Producer) -> None:
        with pytest.raises(ClientClosedError, match="another event loop"):
            await (await producer.append("a"))

    producer = simulate(main)
    simulate(lambda: append(producer))
