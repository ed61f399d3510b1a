"""A write request waits at a limit that will soon have space again."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import KIB, ORDINARY_WRITE_BYTES, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api.bodies import BodyReservation
from durable_streams_cluster.http_api.write_retries import should_retry
from tests.cluster.http_api.test_app import APPEND, PRODUCER, send_request
from tests.support import asgi
from tests.support.virtual_time_node import World, append, content, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(max_pending_proposals=1)


async def start_full_node(limits: Limits = LIMITS) -> World:
    """Start a node whose only write in flight waits for the disk."""
    world = await start_node(limits=limits)
    await world.streams.submit(create("s"))
    world.disk.hold = True
    world.streams.submit(append("s", b"1"))
    return world


@pytest.mark.parametrize("headers", ["", PRODUCER])
async def test_append_waits_until_the_limit_has_space(headers: str) -> None:
    world = await start_full_node()
    request = asyncio.create_task(send_request(world, APPEND + headers + "\n2"))
    await asyncio.sleep(10)
    assert not request.done()
    world.disk.release()
    assert (await request).status in (200, 204)
    assert await content(world, "s") == b"12"


async def test_append_is_rejected_if_the_limit_stays_full() -> None:
    world = await start_node(limits=LIMITS)
    await world.streams.submit(create("s"))
    world.driver.admission.admit(append("s"), 1)
    assert (await send_request(world, APPEND + "\n2")).status == 429
    world.driver.admission.release(1)


async def test_held_requests_leave_memory_for_producers() -> None:
    world = await start_full_node()
    with world.app.retrier._waiting_bytes.hold(LIMITS.shares.held_request_bytes // 2):
        assert (await send_request(world, APPEND + "\n2")).status == 429
        producer = asgi.parse(APPEND + PRODUCER + "\n3")
        producer.start(world.app)
        await settle()
    world.disk.release()
    await producer.finish()
    assert await content(world, "s") == b"13"


@pytest.mark.loop("asyncio")  # A thread decodes the body.
async def test_large_body_in_one_piece_waits_for_the_body_budget() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    budget = world.app._bodies
    with (
        BodyReservation(budget) as within_limit,
        BodyReservation(budget) as over_limit,
        BodyReservation(budget) as over_limit_too,
    ):
        within_limit.grow_to(budget.capacity)
        over_limit.grow_to(budget.max_body_bytes)
        over_limit_too.grow_to(ORDINARY_WRITE_BYTES)
        request = asyncio.create_task(send_request(world, APPEND + PRODUCER + "\n" + "x" * 300 * KIB))
        await settle()
    assert (await request).status == 200


async def test_many_requests_without_a_body_can_be_held() -> None:
    world = await start_full_node()
    requests = [asyncio.create_task(send_request(world, f"PUT /v1/stream/new{number}\n\n")) for number in range(150)]
    await settle()
    assert not any(request.done() for request in requests)
    world.disk.release()
    await asyncio.gather(*requests)


def test_rate_limit_holds_the_appends_of_a_producer_but_not_its_lease_requests() -> None:
    error = Overloaded(Limit.APPEND_RATE)
    lease_headers = {b"producer-id": b"p", b"producer-epoch": b"0"}
    assert should_retry(error, {**lease_headers, b"producer-seq": b"0"})
    assert not should_retry(error, lease_headers)
