"""Races between four operations on one path, in every order and every batching, checked against a model.

Other servers protected appends, closes and deletes with different locks, or with none. Here the log defines the only
order. Concurrent operations must behave as if they ran sequentially, and waiting readers must observe that order and
terminate.
"""

from collections.abc import Iterator
from itertools import permutations

import pytest

from tests.regression.http_helpers import TEXT, control, data, get, head, long_poll, offset, put, said, sse, target
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, simulate, started

OPERATIONS = {
    "append": f"POST {target('s')}\n{TEXT}\n\na",
    "append more": f"POST {target('s')}\n{TEXT}\n\nbb",
    "append and close": f"POST {target('s')}\n{TEXT}\nstream-closed: true\n\nlast",
    "close": f"POST {target('s')}\nstream-closed: true\n\n",
    "delete": f"DELETE {target('s')}",
    "create": f"PUT {target('s')}\n{TEXT}\n\n",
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

    def __init__(self, first: str) -> None:
        self.lives = [first]
        """The content of each stream that has existed at this path, oldest first."""
        self.there, self.closed = True, False
        self.first_moved = self.first_ended = False
        """Whether the original stream has changed in any way, and whether it has been closed or deleted."""

    def answer(self, name: str) -> int:
        """Apply one operation and return its expected HTTP status."""
        if name == "create":
            if self.there:
                return 409 if self.closed else 200
            self.lives.append("")
            self.there, self.closed = True, False
            return 201
        if not self.there:
            return 404
        if self.closed and name != "delete":
            return 204 if name == "close" else 409
        self.lives[-1] += OPERATIONS[name].partition("\n\n")[2]
        self.closed = self.closed or "close" in name
        self.there = name != "delete"
        if len(self.lives) == 1:
            self.first_moved, self.first_ended = True, self.closed or not self.there
        return 204


def divisions(count: int) -> Iterator[tuple[int, ...]]:
    """Yield every way to split ``count`` operations into consecutive batches, as tuples of batch sizes."""
    yield (count,)
    for first in range(1, count):
        yield from ((first, *rest) for rest in divisions(count - first))


async def carry_out(world: World, order: tuple[str, ...], sizes: tuple[int, ...], *, pipelined: bool) -> list[Exchange]:
    """Run each batch in its own replica step. If ``pipelined``, a batch arrives during the previous one's fsync."""
    exchanges: list[Exchange] = []
    world.disk.hold = pipelined
    for size in sizes:
        for name in order[len(exchanges) : len(exchanges) + size]:
            exchanges.append(asgi.parse(OPERATIONS[name]))
            exchanges[-1].begin(world.app)
        await settle()
        if pipelined and len(exchanges) > size:
            world.disk.release()
            world.disk.hold = True
            await settle()
    world.disk.release()
    await settle()
    return exchanges


async def race(first: str, order: tuple[str, ...], sizes: tuple[int, ...], *, pipelined: bool) -> None:
    world, model = await started(), Model(first)
    begin = offset(await put(world, "s", first))
    polls = [await long_poll(world, "s", "now"), await long_poll(world, "s", begin)]
    streams = [await sse(world, "s", "-1"), await sse(world, "s", "now")]
    exchanges = await carry_out(world, order, sizes, pipelined=pipelined)
    assert all(exchange.done for exchange in exchanges), "a request hangs"
    assert [exchange.status for exchange in exchanges] == [model.answer(name) for name in order]
    for node in (world, await started(world.kv)):
        assert (await head(node, "s")).status == (200 if model.there else 404)
        if model.there:
            assert said(await get(node, "s")) == (200, model.lives[-1].encode(), model.closed)
    appended = model.lives[0][len(first) :]
    for poll in polls:
        check_long_poll(poll, model, appended.encode())
    for stream, whole in zip(streams, (model.lives[0], appended), strict=True):
        check_sse(stream, model, whole)
    for exchange in (*polls, *streams):
        exchange.leave()
        await exchange.finish()
    assert not world.driver.group.notifier._waiting, "a waiter was leaked"
    assert (world.driver.admission.waiting, world.driver.admission.inflight_bytes) == (0, 0)


def check_long_poll(poll: Exchange, model: Model, appended: bytes) -> None:
    assert poll.done == model.first_moved, "a long-poll must return if and only if the stream changed"
    match said(poll):
        case (200, body, closed):
            assert appended.startswith(body)
            assert body
            assert not closed or body == appended
        case (204, _, closed):
            assert closed
            assert not appended, "the closure was reported without the preceding data"
        case (404 | 410, _, _):
            assert not model.there or len(model.lives) > 1
        case (status, _, _):
            assert status is None


def check_sse(stream: Exchange, model: Model, whole: str) -> None:
    assert stream.done == model.first_ended, "an SSE read must end if and only if its stream ended"
    text = data(stream)
    assert whole.startswith(text), "received data from another stream at the same path"
    if not model.first_ended or control(stream).get("streamClosed"):
        assert text == whole


@pytest.mark.parametrize("pipelined", [False, True], ids=["sequential", "pipelined"])
@pytest.mark.parametrize("operations", RACES, ids=", ".join)
def test_racing_operations_answer_as_if_one_came_after_the_other(operations: tuple[str, ...], pipelined: bool) -> None:
    """With separate locks, other servers lost closes, resurrected deleted streams, and hung appends and readers."""

    async def main() -> None:
        for order in permutations(operations):
            for sizes in divisions(len(order)):
                try:
                    await race(RACES[operations], order, sizes, pipelined=pipelined)
                except AssertionError as error:
                    error.add_note(f"order {order}, batch sizes {sizes}")
                    raise

    simulate(main)
