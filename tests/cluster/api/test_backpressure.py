"""Read backpressure: unsent bytes are counted, pages shrink, and pages that cannot shrink are rejected."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.streams.offsets import START
from tests.cluster.http_server.harness import serving, until
from tests.support.records import alone
from tests.support.virtual_time_node import append, create, simulate, started

LIMITS = replace(Limits(), max_unsent_bytes=100 * KIB, backpressure_read_bytes=10 * KIB)


def page(size: int) -> Page:
    return Page("s", "text/plain", False, START, START, alone(b"x" * size), True, False, None, None, {})


@pytest.mark.parametrize(
    ("unsent", "page_bytes", "small", "middle", "large"),
    [
        (0, None, True, True, True),
        (50 * KIB - 1, None, True, True, True),
        (50 * KIB, 10 * KIB, True, True, False),
        (99 * KIB, 10 * KIB, True, False, False),
        (1000 * KIB, 10 * KIB, True, False, False),
    ],
)
def test_what_is_unsent_decides_on_the_next_page(
    unsent: int, page_bytes: int | None, small: bool, middle: bool, large: bool
) -> None:
    budget = ResponseBudget(LIMITS)
    budget.unsent_bytes = unsent
    assert budget.page_bytes() == page_bytes
    assert [budget.has_room(size * KIB) for size in (10, 40, 1000)] == [small, middle, large]
    if not large:
        with pytest.raises(Overloaded):
            budget.admit(page(1000 * KIB))


def test_a_page_is_as_small_as_asked_and_never_splits_an_append() -> None:
    async def main() -> None:
        world = await started()
        await world.streams.create(create("s"))
        for _ in range(10):
            await world.streams.append(append("s", b"x" * 100))
        sizes = []
        for most in (None, 250, 1, None):
            found = await world.streams.read("s", START, most)
            assert isinstance(found, Page)
            sizes.append(len(found.bodies))
        assert sizes == [10, 2, 1, 10]

    simulate(main)


def test_what_clients_do_not_take_is_counted_and_who_takes_nothing_is_cut() -> None:
    limits = replace(Limits(), max_unsent_bytes=2 * 1024 * KIB)

    async def app(_scope: object, _receive: object, send: object) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})  # type: ignore[operator]
        await send({"type": "http.response.body", "body": bytes(32 * 1024 * KIB)})  # type: ignore[operator]

    async def main() -> None:
        async with serving(app, limits) as world:
            state = world.server.state
            client = await world.connect()
            client.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            await until(lambda: state.unsent_bytes > 0)
            assert state.pressed
            for _ in range(3):
                world.pass_time(1)
            await until(lambda: not state.connections)
            assert state.unsent_bytes == 0
            assert not state.stalled
            assert state.refused["slow_reader"] == 1

    asyncio.run(main())
