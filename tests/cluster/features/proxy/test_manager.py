"""Response outcomes after completion, failure, abort, shutdown and process death."""

import asyncio
from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout
from durable_streams_cluster.streams.commands import Append, RenewLease
from durable_streams_cluster.streams.outcomes import ProducerFenced
from tests.cluster.features.proxy.servers import CREATE_REQUEST, FakeResponse, ProxyProcess
from tests.support.asgi import Exchange
from tests.support.divert import divert
from tests.support.memory_shares import override_shares
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

DETECTION_TIMEOUT_S = 10
"""The maximum time from the death of a recording process until its readers are notified."""


async def start_leased_node() -> World:
    """Start a node that expires writer leases until the simulation ends."""
    world = await start_node()
    asyncio.create_task(world.streams.leases.run())  # noqa: RUF006 - Its timer keeps it alive.
    return world


def outcome(exchange: Exchange) -> tuple[bytes, bytes | None, bytes | None]:
    return exchange.body, exchange.header(b"upstream-outcome"), exchange.header(b"stream-closed")


async def test_reports_each_outcome() -> None:
    broken = FakeResponse().emit(b"some")
    timed_out = FakeResponse().emit(b"some")
    large = FakeResponse().emit(b"12345", b"67890")
    broken.fail(UpstreamError("reset"))
    timed_out.fail(UpstreamTimeout("timed out"))
    proxy = ProxyProcess(await start_leased_node(), broken, timed_out, large, FakeResponse(204, {}).end(), max_bytes=7)
    outcomes = []
    for _ in range(4):
        url = await proxy.create_response()
        await asyncio.sleep(1)
        outcomes.append(outcome(await proxy.request(f"GET {url}")))
    assert outcomes == [
        (b"some", b"error", b"true"),
        (b"some", b"timeout", b"true"),
        (b"1234567", b"too-large", b"true"),
        (b"", b"complete", b"true"),
    ]
    assert large.closed


async def test_rejected_append_ends_response_with_error() -> None:
    world = await start_leased_node()
    proxy = ProxyProcess(world, FakeResponse().emit(b"some"), FakeResponse().emit(b"all").end())
    append = world.streams.submit

    async def reject_data(command: Append) -> object:
        return ProducerFenced(1) if command.producer else await append(command)

    world.streams.submit = divert(world.streams, Append, reject_data)  # type: ignore[method-assign, assignment]
    for _ in range(2):
        url = await proxy.create_response()
        await asyncio.sleep(1)
        assert outcome(await proxy.request(f"GET {url}")) == (b"", b"error", b"true")


async def test_live_read_ends_when_recorder_dies() -> None:
    world = await start_leased_node()
    proxy = ProxyProcess(world, FakeResponse().emit(b"some"))
    peer = ProxyProcess(world, seed=2)
    url = await proxy.create_response()
    live = await peer.start_request(f"GET {url}&offset=-1&live=sse")
    await asyncio.sleep(30)  # The recorder is alive, so the response stays open.
    assert not live.done
    await proxy.kill()
    async with asyncio.timeout(DETECTION_TIMEOUT_S):
        await live.finish()
    assert outcome(await peer.request(f"GET {url}")) == (b"some", b"error", b"true")


async def test_response_of_dead_recorder_keeps_error_outcome_after_abort() -> None:
    world = await start_leased_node()
    proxy = ProxyProcess(world, FakeResponse().emit(b"some"))
    peer = ProxyProcess(world, seed=2)
    url = await proxy.create_response()
    await settle()
    await proxy.kill()
    await asyncio.sleep(DETECTION_TIMEOUT_S)
    assert (await peer.request(f"PATCH {url}&action=abort")).status == 204
    assert (await peer.request(f"GET {url}&offset=-1&live=sse")).header(b"upstream-outcome") == b"error"
    assert outcome(await peer.request(f"GET {url}")) == (b"some", b"error", b"true")


async def test_closes_aborted_body_of_dead_recorder() -> None:
    """Regression: the outcome was already recorded, so no process ever closed the body."""
    world = await start_leased_node()
    proxy = ProxyProcess(world, FakeResponse().emit(b"some"))
    peer = ProxyProcess(world, seed=2)
    url = await proxy.create_response()
    await settle()
    await proxy.kill()
    assert (await peer.request(f"PATCH {url}&action=abort")).status == 204
    assert outcome(await peer.request(f"GET {url}"))[1:] == (b"aborted", None)
    live = await peer.start_request(f"GET {url}&offset=-1&live=sse")
    async with asyncio.timeout(DETECTION_TIMEOUT_S):
        await live.finish()
    assert outcome(await peer.request(f"GET {url}")) == (b"some", b"aborted", b"true")


async def test_any_process_can_abort() -> None:
    world = await start_leased_node()
    upstream = FakeResponse().emit(b"some")
    proxy = ProxyProcess(world, upstream)
    peer = ProxyProcess(world, seed=2)
    url = await proxy.create_response()
    await settle()
    assert (await peer.request(f"PATCH {url}&action=abort")).status == 204
    await settle()
    assert upstream.closed
    assert outcome(await peer.request(f"GET {url}")) == (b"some", b"aborted", b"true")


async def test_records_exactly_once_despite_cluster_errors() -> None:
    world = await start_leased_node()
    upstream = FakeResponse()
    proxy = ProxyProcess(world, upstream)
    url = await proxy.create_response()
    append = world.streams.submit
    failures = [Unavailable("no leader"), OutcomeUnknown("timed out"), None] * 9

    def flaky_append(command: Append) -> object:
        error = failures.pop() if failures else None
        if error is None or isinstance(error, OutcomeUnknown):
            stored = append(command)
            if error is None:
                return stored
        raise error

    world.streams.submit = divert(world.streams, Append, flaky_append)  # type: ignore[method-assign, assignment]
    for index in range(8):
        upstream.emit(b"%d" % index)
        await asyncio.sleep(1)
    upstream.end()
    await asyncio.sleep(10)
    assert outcome(await proxy.request(f"GET {url}")) == (b"01234567", b"complete", b"true")


@pytest.mark.parametrize("rest", [[], [b"more"]], ids=["heartbeat", "append"])
async def test_recorder_stops_after_losing_lease(rest: list[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_leased_node()
    upstream = FakeResponse().emit(b"some")
    proxy = ProxyProcess(world, upstream)
    peer = ProxyProcess(world, seed=2)
    url = await proxy.create_response()
    with monkeypatch.context() as patch:
        patch.setattr(
            world.streams, "submit", divert(world.streams, RenewLease, Mock(side_effect=Unavailable("no leader")))
        )
        await asyncio.sleep(DETECTION_TIMEOUT_S)
        assert outcome(await peer.request(f"GET {url}")) == (b"some", b"error", b"true")
        upstream.emit(*rest)
        await settle()
    await asyncio.sleep(2)
    assert upstream.closed
    assert outcome(await peer.request(f"GET {url}")) == (b"some", b"error", b"true")


async def test_applies_backpressure_to_upstream() -> None:
    world = await start_leased_node()
    upstream = FakeResponse()
    proxy = ProxyProcess(world, upstream)
    url = await proxy.create_response()
    await settle()
    world.disk.hold = True
    upstream.emit(*[b"x" * 10_000] * 100).end()
    await settle()
    assert upstream.chunks_read < 20
    world.disk.release()
    await asyncio.sleep(5)
    assert outcome(await proxy.request(f"GET {url}")) == (b"x" * 1_000_000, b"complete", b"true")


async def test_shutdown_completes_or_fails_responses_in_flight() -> None:
    world = await start_leased_node()
    fast = FakeResponse().emit(b"some")
    slow = FakeResponse().emit(b"some")
    proxy = ProxyProcess(world, fast, slow)
    peer = ProxyProcess(world, seed=2)
    urls = [await proxy.create_response(), await proxy.create_response()]
    proxy.app.drain()
    shutdown = asyncio.ensure_future(proxy.finish(10))
    await asyncio.sleep(5)
    fast.emit(b" more").end()
    assert (await proxy.request("POST /v1/proxy")).status == 401
    await asyncio.sleep(4)
    assert not shutdown.done()
    await asyncio.sleep(1)
    assert shutdown.done()
    assert [outcome(await peer.request(f"GET {url}")) for url in urls] == [
        (b"some more", b"complete", b"true"),
        (b"some", b"error", b"true"),
    ]


@pytest.mark.parametrize("head", [CREATE_REQUEST.strip(), "POST /x/model/chat"])
async def test_limits_bodies_that_wait_for_upstream(head: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: only the number of requests was limited, so their bodies could take 16 GB."""
    override_shares(monkeypatch, proxy_body_bytes=150)
    unfinished = FakeResponse()
    proxy = ProxyProcess(await start_leased_node(), unfinished, FakeResponse().end())
    proxy.upstream.delay_s = 1
    request = f"{head}\n\n{'x' * 100}"
    await proxy.start_request(request)
    assert b"proxy_body_bytes" in (await proxy.start_request(request)).body
    await asyncio.sleep(2)  # The first response is still being recorded, but its request's body is gone.
    await proxy.start_request(request)
    await asyncio.sleep(2)
    assert len(proxy.upstream.requests) == 2
    unfinished.end()
