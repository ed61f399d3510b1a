"""Races between four operations on one path, in every order and every batching, checked against a model.

Other servers protected appends, closes and deletes with different locks, or with none. Here the log defines the only
order. Concurrent operations must behave as if they ran sequentially, and waiting readers must observe that order and
terminate.
"""

from collections.abc import Iterator
from itertools import permutations

import pytest

from tests.regression.http_helpers import (
    TEXT,
    get,
    head,
    last_control_event,
    long_poll,
    put,
    response_offset,
    sse,
    sse_data,
    stream_url,
    summarize,
)
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

OPERATIONS = {
    "append": f"POST {stream_url('s')}\n{TEXT}\n\na",
    "append more": f"POST {stream_url('s')}\n{TEXT}\n\nbb",
    "append and close": f"POST {stream_url('s')}\n{TEXT}\nstream-closed: true\n\nlast",
    "close": f"POST {stream_url('s')}\nstream-closed: true\n\n",
    "delete": f"DELETE {stream_url('s')}",
    "create": f"PUT {stream_url('s')}\n{TEXT}\n\n",
}
RACES = {
    ("append", "append more", "append and close", "close"): "0",
    ("append", "append more", "delete", "close"): "0",
    ("append", "append and close", "delete", "create"): "0",
    ("append", "delete", "create", "close"): "",
}
"""The racing operations, mapped to the stream's initial content.

Readers of an empty stream wait at the start offset, which is also valid in a recreated stream.
"""


class Model:
    """A reference model of one stream path, as the protocol specifies it."""

    def __init__(self, initial_content: str) -> None:
        self.contents = [initial_content]
        """The content of each stream that has existed at this path, oldest first."""
        self.exists = True
        self.closed = False
        self.original_changed = self.original_ended = False
        """Whether the original stream has changed in any way, and whether it has been closed or deleted."""

    def apply(self, name: str) -> int:
        """Apply one operation and return its expected HTTP status."""
        if name == "create":
            if self.exists:
                return 409 if self.closed else 200
            self.contents.append("")
            self.exists = True
            self.closed = False
            return 201
        if not self.exists:
            return 404
        if self.closed and name != "delete":
            return 204 if name == "close" else 409
        self.contents[-1] += OPERATIONS[name].partition("\n\n")[2]
        self.closed = self.closed or "close" in name
        self.exists = name != "delete"
        if len(self.contents) == 1:
            self.original_changed = True
            self.original_ended = self.closed or not self.exists
        return 204


def batchings(count: int) -> Iterator[tuple[int, ...]]:
    """Yield every way to split ``count`` operations into consecutive batches, as tuples of batch sizes."""
    yield (count,)
    for first in range(1, count):
        yield from ((first, *rest) for rest in batchings(count - first))


async def run_batches(
    world: World, order: tuple[str, ...], sizes: tuple[int, ...], *, pipelined: bool
) -> list[Exchange]:
    """Run each batch in its own replica step. If ``pipelined``, a batch arrives during the previous one's fsync."""
    exchanges: list[Exchange] = []
    world.disk.hold = pipelined
    for size in sizes:
        for name in order[len(exchanges) : len(exchanges) + size]:
            exchanges.append(asgi.parse(OPERATIONS[name]))
            exchanges[-1].start(world.app)
        await settle()
        if pipelined and len(exchanges) > size:
            world.disk.release()
            world.disk.hold = True
            await settle()
    world.disk.release()
    await settle()
    return exchanges


async def run_race(initial_content: str, order: tuple[str, ...], sizes: tuple[int, ...], *, pipelined: bool) -> None:
    world = await start_node()
    model = Model(initial_content)
    initial_tail = response_offset(await put(world, "s", initial_content))
    polls = [await long_poll(world, "s", "now"), await long_poll(world, "s", initial_tail)]
    streams = [await sse(world, "s", "-1"), await sse(world, "s", "now")]
    exchanges = await run_batches(world, order, sizes, pipelined=pipelined)
    assert all(exchange.done for exchange in exchanges), "a request hangs"
    assert [exchange.status for exchange in exchanges] == [model.apply(name) for name in order]
    for node in (world, await start_node(world.kv)):
        assert (await head(node, "s")).status == (200 if model.exists else 404)
        if model.exists:
            assert summarize(await get(node, "s")) == (200, model.contents[-1].encode(), model.closed)
    appended = model.contents[0][len(initial_content) :]
    for poll in polls:
        check_long_poll(poll, model, appended.encode())
    for stream, expected in zip(streams, (model.contents[0], appended), strict=True):
        check_sse(stream, model, expected)
    for exchange in (*polls, *streams):
        exchange.disconnect()
        await exchange.finish()
    assert not world.streams.watches.paths, "a waiter was leaked"
    assert (world.driver.admission.pending_writes, world.driver.admission.inflight_bytes) == (0, 0)


def check_long_poll(poll: Exchange, model: Model, appended: bytes) -> None:
    assert poll.done == model.original_changed, "a long-poll must return if and only if the stream changed"
    match summarize(poll):
        case (200, body, closed):
            assert appended.startswith(body)
            assert body
            assert not closed or body == appended
        case (204, _, closed):
            assert closed
            assert not appended, "the closure was reported without the preceding data"
        case (404 | 410, _, _):
            assert not model.exists or len(model.contents) > 1
        case (status, _, _):
            assert status is None


def check_sse(stream: Exchange, model: Model, expected: str) -> None:
    assert stream.done == model.original_ended, "an SSE read must end if and only if its stream ended"
    text = sse_data(stream)
    assert expected.startswith(text), "received data from another stream at the same path"
    if not model.original_ended or last_control_event(stream).get("streamClosed"):
        assert text == expected


@pytest.mark.slow
@pytest.mark.parametrize("pipelined", [False, True], ids=["sequential", "pipelined"])
@pytest.mark.parametrize("operations", RACES, ids=", ".join)
async def test_racing_operations_are_serialized(operations: tuple[str, ...], pipelined: bool) -> None:
    """With separate locks, other servers lost closes, resurrected deleted streams, and hung appends and readers."""
    for order in permutations(operations):
        for sizes in batchings(len(order)):
            try:
                await run_race(RACES[operations], order, sizes, pipelined=pipelined)
            except AssertionError as error:
                error.add_note(f"order {order}, batch sizes {sizes}")
                raise
