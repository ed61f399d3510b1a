"""Writer leases in the SDK, against a real node in virtual time: over gRPC, over HTTP, and through a gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from durable_streams_client import (
    BadRequestError,
    Client,
    ClientClosedError,
    InvalidJsonError,
    LeaseExpiredError,
    LeaseNotHeldError,
    ProducerFencedError,
    Stream,
    StreamClosedError,
    TooManyLeasesError,
    WriterLease,
)
from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError, OverloadedError, UnavailableError
from durable_streams_client.types import RenewLeaseRequest
from durable_streams_cluster.common.limits import MAX_PRODUCER_LEASES
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.support.virtual_time_node import start_node

JSON = "application/json"
LEASE = WriterLease(6, "died")
LONG_S = 30

pytestmark = pytest.mark.loop("virtual")
on_every_route = pytest.mark.parametrize("route", ["grpc", "http", "gateway"])


@asynccontextmanager
async def new_stream(route: str) -> AsyncIterator[Stream]:
    """Yield the handle of a JSON stream that does not exist yet."""
    world = await start_node()
    gateway = GatewayFixture(world)
    expiry = asyncio.create_task(world.streams.leases.run())
    app = gateway.app if route == "gateway" else world.app
    async with make_client(gateway.transport) if route == "grpc" else Client(app) as client:
        yield client.stream("s", content_type=JSON)
    expiry.cancel()
    await gateway.aclose()


async def contents(stream: Stream) -> tuple[list[Any], bool]:
    page = await stream.read_all()
    return page.json(), page.closed


async def test_heartbeats_share_one_call_that_carries_no_other_writes() -> None:
    gateway = GatewayFixture(await start_node())
    async with make_client(gateway.transport) as client:
        streams = [client.stream(f"s{number}", content_type=JSON) for number in range(20)]
        await asyncio.gather(*(stream.create(lease=LEASE) for stream in streams))
        calls_before = gateway.node.call_counts.copy()
        await asyncio.gather(*(stream.renew_lease() for stream in streams))
        assert gateway.node.call_counts - calls_before == {"Write": 1}
    await gateway.aclose()


@on_every_route
async def test_idle_producer_keeps_stream_lease_until_it_closes_the_stream(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=LEASE)
        async with stream.producer() as producer:
            await asyncio.sleep(LONG_S)
            assert (await stream.head()).lease_duration_s == LEASE.duration_s
            await producer.append(1)
            await producer.close_stream(2, 3)
        assert isinstance(await producer.wait_stopped(), ClientClosedError)
        await asyncio.sleep(LONG_S)
        assert await contents(stream) == ([1, 2, 3], True)


@on_every_route
async def test_expired_stream_lease_closes_stream_with_latest_final_message(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=LEASE)
        producer = stream.producer()
        await producer.set_final_message(["a", "list"])
        producer.abort()
        await asyncio.sleep(LONG_S)
        assert await contents(stream) == ([["a", "list"]], True)
        head = await stream.head()
        assert (head.lease_expired, head.lease_duration_s) == (True, None)
        for request in (stream.append(1), stream.renew_lease()):
            with pytest.raises(LeaseExpiredError) as raised:
                await request
            assert (raised.value.closed, raised.value.offset) == (True, head.offset)


@on_every_route
async def test_final_message_can_be_removed(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=LEASE)
        async with stream.producer() as producer:
            await producer.set_final_message(None)
        await asyncio.sleep(LONG_S)
        assert await contents(stream) == ([], True)


@on_every_route
async def test_fork_gets_its_own_lease(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(body=1)
        fork = await stream.fork("fork", lease=LEASE)
        await asyncio.sleep(LONG_S)
        assert (await contents(stream), await contents(fork)) == (([1], False), ([1, "died"], True))


@on_every_route
async def test_idle_producer_learns_that_stream_was_closed(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=LEASE)
        producer = stream.producer()
        await stream.close()
        assert isinstance(await producer.wait_stopped(), StreamClosedError)


@on_every_route
async def test_released_producer_lease_appends_no_final_message(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        async with stream.producer("silent", lease=LEASE):
            await asyncio.sleep(LONG_S)
        producer = stream.producer(lease=LEASE)
        await producer.append(1)
        await producer.release_lease(2)
        await asyncio.sleep(LONG_S)
        assert await contents(stream) == ([1, 2], False)


@on_every_route
async def test_expired_producer_lease_fences_only_its_epoch(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        producer = stream.producer("p", lease=LEASE)
        await producer.acquire_lease()
        producer.abort()
        await asyncio.sleep(LONG_S)
        with pytest.raises(LeaseExpiredError) as raised:
            await stream.producer("p", lease=LEASE).acquire_lease()
        assert not raised.value.closed
        async with stream.producer("p", auto_claim=True, lease=LEASE) as next_run:
            await next_run.append(1)
        assert (next_run.epoch, await contents(stream)) == (1, (["died", 1], False))


@on_every_route
async def test_auto_claim_moves_lease_past_epoch_of_earlier_run(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        async with stream.producer("p") as first_run:
            await first_run.append(1)
        async with stream.producer("p", auto_claim=True, lease=LEASE) as producer:
            await producer.append(2)
            await asyncio.sleep(LONG_S)
        await asyncio.sleep(LONG_S)
        assert (producer.epoch, await contents(stream)) == (1, ([1, 2], False))


@on_every_route
async def test_higher_epoch_takes_over_lease(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        old = stream.producer("p", auto_claim=True, lease=LEASE)
        await old.acquire_lease()
        async with stream.producer("p", epoch=1, lease=LEASE):
            await old.append(1)
            assert isinstance(await old.wait_stopped(), ProducerFencedError)
        await asyncio.sleep(LONG_S)
        assert await contents(stream) == ([], False)


@on_every_route
async def test_reports_why_a_lease_is_unavailable(route: str) -> None:
    async with new_stream(route) as stream:
        with pytest.raises(InvalidJsonError):
            await stream.create(lease=WriterLease(5, b"{"))
        await stream.create()
        assert isinstance(await stream.producer(renew_stream_lease=True).wait_stopped(), LeaseNotHeldError)
        with pytest.raises(BadRequestError, match="TypeError"):
            await stream.producer(lease=WriterLease(5, object())).acquire_lease()
        for _ in range(MAX_PRODUCER_LEASES):
            await stream.producer(lease=LEASE).acquire_lease()
        with pytest.raises(TooManyLeasesError):
            await stream.producer(lease=LEASE).acquire_lease()


@pytest.mark.parametrize("duration_s", [0.5, 3601, float("nan")])
def test_rejects_duration_out_of_range(duration_s: float) -> None:
    with pytest.raises(ValueError, match="from 1 to 3600 seconds"):
        WriterLease(duration_s)


class LeaseTransport(FakeTransport):
    """A fake transport that records the time of each heartbeat, and fails heartbeats with ``failures``."""

    def __init__(self, *failures: DurableStreamError) -> None:
        super().__init__()
        self.failures = list(failures)
        self.heartbeats_s: list[float] = []
        self._start_s = asyncio.get_running_loop().time()

    async def renew_lease(self, request: RenewLeaseRequest, timeout_s: float) -> int:
        if request.is_heartbeat:
            self.heartbeats_s.append(round(asyncio.get_running_loop().time() - self._start_s, 1))
            if self.failures:
                raise self.failures.pop(0)
        return LEASE.duration_ms


@pytest.mark.loop("virtual")
async def test_sends_heartbeats_only_while_no_append_is_acknowledged() -> None:
    fake = LeaseTransport()
    producer = make_client(fake).stream("s").producer(lease=LEASE)
    for index in range(10):
        await producer.append("x")
        await asyncio.sleep(0.5)
        fake.respond(index, "o")
    assert fake.heartbeats_s == []
    await producer.append("delayed")
    await asyncio.sleep(4)
    fake.respond(10, StreamClosedError("closed"))
    await asyncio.sleep(LONG_S)
    assert fake.heartbeats_s == [6.5, 8.5]


@pytest.mark.loop("virtual")
async def test_retries_heartbeat_quickly_and_never_reclaims_expired_lease() -> None:
    expired = LeaseExpiredError("expired")
    fake = LeaseTransport(UnavailableError(""), OutcomeUnknownError(""), OverloadedError("", 60), expired)
    producer = make_client(fake).stream("s").producer("p", auto_claim=True, lease=LEASE)
    assert await producer.wait_stopped() is expired
    with pytest.raises(LeaseExpiredError):
        await producer.append("x")
    await asyncio.sleep(LONG_S)
    assert (fake.heartbeats_s, fake.appends, producer.epoch) == ([2.0, 2.2, 2.5, 2.7], [], 0)


@pytest.mark.loop("virtual")
async def test_release_carries_unsent_records_and_outlasts_a_racing_heartbeat() -> None:
    fake = LeaseTransport(LeaseNotHeldError("released"))
    producer = make_client(fake).stream("s").producer(lease=LEASE)
    await producer.append("last")
    asyncio.get_running_loop().call_later(3, fake.respond, 0, "o")
    async with asyncio.timeout(LONG_S):
        await producer.aclose()
    assert [(request.body, request.release_lease) for request, _ in fake.appends] == [(b"last", True)]


def cancel_lease_task() -> None:
    (task,) = (task for task in asyncio.all_tasks() if task.get_name() == "durable-streams-lease")
    task.cancel()


@on_every_route
@pytest.mark.parametrize("has_started", [False, True])
async def test_cancelled_acquisition_fails_the_producer(route: str, has_started: bool) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        producer = stream.producer(lease=LEASE)
        await producer.append("record")
        if has_started:
            await asyncio.sleep(0)
        cancel_lease_task()
        with pytest.raises(OutcomeUnknownError, match="the acquisition of the writer lease was cancelled"):
            await asyncio.wait_for(producer.flush(), LONG_S)
        assert await contents(stream) == ([], False)


@on_every_route
async def test_producer_still_writes_after_its_heartbeats_are_cancelled(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create()
        async with stream.producer(lease=LEASE) as producer:
            cancel_lease_task()
            await settle()
            await producer.append("record")
        assert await contents(stream) == (["record"], False)
