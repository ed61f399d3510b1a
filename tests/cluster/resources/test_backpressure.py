"""Read backpressure: unsent bytes are counted, pages shrink, and pages that cannot shrink are rejected."""

from contextvars import copy_context
from dataclasses import replace

import pytest

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, TRANSFER_RESERVE_ALLOWANCES, Limits
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams.offsets import START
from tests.cluster.http_server.harness import serving, wait_until
from tests.support.principals import acting_as
from tests.support.records import separate_records
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = replace(Limits(), max_unsent_bytes=100 * KIB, backpressure_read_bytes=10 * KIB)


def make_page(size: int) -> Page:
    return Page("s", "text/plain", False, START, START, separate_records(b"x" * size), True, False, None, None, {})


@pytest.mark.parametrize(
    ("unsent", "page_bytes", "small", "medium", "large"),
    [
        (0, None, True, True, True),
        (50 * KIB - 1, None, True, True, True),
        (50 * KIB, 10 * KIB, True, True, False),
        (99 * KIB, 10 * KIB, True, False, False),
        (1000 * KIB, 10 * KIB, True, False, False),
    ],
)
def test_unsent_bytes_determine_page_size_and_admission(
    unsent: int, page_bytes: int | None, small: bool, medium: bool, large: bool
) -> None:
    budget = ResponseBudget(LIMITS)
    budget.unsent_bytes = unsent
    assert budget.page_bytes() == page_bytes
    assert [budget.can_send(size * KIB) for size in (10, 40, 1000)] == [small, medium, large]
    if not large:
        with pytest.raises(Overloaded):
            budget.admit(make_page(1000 * KIB))


def can_send_to(budget: ResponseBudget, principal: str, size: int) -> bool:
    context = copy_context()
    context.run(current_principal.set, principal)
    return context.run(budget.can_send, size)


def test_principal_that_fills_the_budget_leaves_an_allowance_to_others() -> None:
    budget = ResponseBudget(replace(LIMITS, max_append_bytes=100 * KIB))
    budget.charge("heavy", 149 * KIB)
    assert not can_send_to(budget, "heavy", 12 * KIB)
    assert can_send_to(budget, "light", 110 * KIB)
    assert not can_send_to(budget, "light", 111 * KIB)

    budget.charge("light", 100 * KIB)
    assert not can_send_to(budget, "light", 12 * KIB)
    budget.charge("light", -100 * KIB)
    assert can_send_to(budget, "light", 12 * KIB)


def test_reserve_is_bounded() -> None:
    limits = replace(LIMITS, max_append_bytes=100 * KIB)
    budget = ResponseBudget(limits)
    for principal in map(str, range(1000)):
        if can_send_to(budget, principal, 12 * KIB):
            budget.charge(principal, 12 * KIB)
    assert (
        budget.unsent_bytes <= limits.max_unsent_bytes + TRANSFER_RESERVE_ALLOWANCES * limits.response_allowance_bytes
    )


def test_eight_principals_far_above_the_budget_cannot_refuse_or_drop_the_largest_page() -> None:
    budget = ResponseBudget(replace(LIMITS, max_append_bytes=100 * KIB))
    for principal in "abcdefgh":
        budget.charge(principal, 10 * LIMITS.max_unsent_bytes)
    assert not can_send_to(budget, "a", 12 * KIB)
    assert can_send_to(budget, "other", 110 * KIB)
    with acting_as("other"), budget.hold(110 * KIB):
        assert not budget.should_shed(110 * KIB)


async def test_page_respects_max_bytes_without_splitting_appends() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    for _ in range(10):
        await world.streams.submit(append("s", b"x" * 100))
    sizes = []
    for max_bytes in (None, 250, 1, None):
        result = await world.streams.read("s", START, max_bytes)
        assert isinstance(result, Page)
        sizes.append(len(result.bodies))
    assert sizes == [10, 2, 1, 10]


@pytest.mark.loop("asyncio")
async def test_counts_unsent_bytes_and_disconnects_stalled_reader() -> None:
    limits = replace(Limits(), max_unsent_bytes=2 * 1024 * KIB)

    async def app(_scope: object, _receive: object, send: object) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})  # type: ignore[operator]
        await send({"type": "http.response.body", "body": bytes(32 * 1024 * KIB)})  # type: ignore[operator]

    async with serving(app, limits) as world:
        state = world.server.state
        client = await world.connect()
        client.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        await wait_until(lambda: state.unsent_bytes > 0)
        assert state.is_under_pressure
        for _ in range(3):
            world.advance_time(1)
        await wait_until(lambda: not state.connections)
        assert state.unsent_bytes == 0
        assert not state.unsent_by_connection
        assert state.rejected["slow_reader"] == 1
