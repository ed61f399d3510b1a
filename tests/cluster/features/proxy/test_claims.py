"""Named requests through several proxy processes."""

import asyncio

import pytest

from durable_streams_cluster.egress.errors import UpstreamError
from tests.cluster.features.proxy.servers import CONFIG, CREATE_REQUEST, SECRET, FakeResponse, ProxyProcess, location_of
from tests.cluster.features.proxy.test_auth import bearer, make_process, make_process_with_quota
from tests.cluster.features.proxy.test_manager import start_leased_node
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual", timeout_s=2 * CONFIG.ttl_s)

NAMED = f"{CREATE_REQUEST}\nDurable-Request: a"
ABORT = f"PATCH /v1/proxy?secret={SECRET}&action=abort\nDurable-Request: a"


async def start_pair(response: FakeResponse | UpstreamError, delay_s: float = 60) -> tuple[ProxyProcess, ProxyProcess]:
    """Return a process whose upstream server is slow, and one whose upstream server succeeds at once."""
    world = await start_leased_node()
    first = ProxyProcess(world, response)
    first.upstream.delay_s = delay_s
    return first, ProxyProcess(world, FakeResponse().end(), seed=2)


async def test_concurrent_requests_share_one_call() -> None:
    first, second = await start_pair(FakeResponse().end())
    responses = await asyncio.gather(*(proxy.request(NAMED) for proxy in (first, second, first, second)))
    responses.append(await second.request(NAMED))
    assert len(set(map(location_of, responses))) == 1
    assert (len(first.upstream.requests), len(second.upstream.requests)) == (1, 0)


@pytest.mark.parametrize("delay_s", [0, 60])
@pytest.mark.parametrize("other", [f"{NAMED}\n\nbody", NAMED.replace("/chat", "/b"), NAMED.replace(": POST", ": PUT")])
async def test_rejects_name_of_different_request(other: str, delay_s: float) -> None:
    first, second = await start_pair(FakeResponse().end(), delay_s)
    await first.start_request(NAMED)
    assert (await second.request(other)).status == 422


@pytest.mark.parametrize("status", [429, 500, None])
async def test_waiting_request_takes_over_after_failure(status: int | None) -> None:
    first, second = await start_pair(FakeResponse(status).end() if status else UpstreamError("reset"))
    failed = await first.start_request(NAMED)
    async with asyncio.timeout(61):
        assert (await second.request(NAMED)).status == 201
    assert failed.status == 502


@pytest.mark.parametrize("delay_s", [0, 60])
async def test_name_is_free_after_its_process_dies(delay_s: float) -> None:
    response = FakeResponse()
    first, second = await start_pair(response, delay_s)
    original = await first.start_request(NAMED)
    await first.kill()
    await asyncio.sleep(10)
    location = location_of(await second.request(NAMED))
    await original.finish()  # Its handler survives ``kill``, like that of a process that was only paused.
    assert location_of(await second.request(NAMED)) == location
    await settle()
    assert (len(second.upstream.requests), response.closed) == (1, True)


async def test_waiting_request_takes_over_from_dead_process() -> None:
    first, second = await start_pair(FakeResponse())
    await first.start_request(NAMED)
    await first.kill()
    assert (await second.request(NAMED)).status == 201
    assert len(second.upstream.requests) == 1


async def test_abort_before_headers_ends_all_waiting_requests() -> None:
    first, second = await start_pair(FakeResponse())
    waiting = [await proxy.start_request(NAMED) for proxy in (first, second)]
    assert (await second.request(ABORT)).status == 204
    await settle()
    assert [exchange.status for exchange in waiting] == [410, 410]
    assert (first.upstream.waiting_count, second.upstream.requests) == (0, [])
    assert (await second.request(NAMED)).status == 201


async def test_abort_ends_recording_but_keeps_complete_one() -> None:
    response = FakeResponse()
    first, second = await start_pair(response)
    aborted = location_of(await first.request(NAMED))
    await second.start_request(ABORT)
    assert response.closed
    complete = location_of(await second.start_request(NAMED))
    await second.request(ABORT)
    assert location_of(await first.request(NAMED)) == complete != aborted


async def test_repeats_request_whose_recording_was_deleted() -> None:
    first, second = await start_pair(FakeResponse().end())
    await first.request(NAMED)
    await settle()
    location = location_of(await second.request(NAMED))
    await first.request(f"DELETE {location}&secret={SECRET}")
    assert location_of(await second.request(NAMED)) != location


@pytest.mark.leaves_work_unfinished
async def test_principals_have_separate_names() -> None:
    responses = FakeResponse(), FakeResponse()
    proxy = make_process(await start_node(), *responses)
    for subject, request in (("ann", NAMED), ("bob", NAMED), ("bob", ABORT)):
        await proxy.start_request(f"{request.replace(SECRET, '')}\nAuthorization: {bearer('proxy', subject)}")
    assert [response.closed for response in responses] == [False, True]


async def test_replay_needs_no_quota() -> None:
    proxy = make_process_with_quota(await start_node(), FakeResponse().end(), limits="streams = 3")
    assert [(await proxy.request(request)).status for request in (NAMED, f"{NAMED}2", NAMED)] == [201, 413, 201]


async def test_waiting_requests_count_against_limit() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse(), max_requests=2)
    proxy.upstream.delay_s = 60
    for _ in range(2):
        await proxy.start_request(NAMED)
    assert (await proxy.request(NAMED)).status == 429


async def test_shutdown_waits_for_request_without_headers() -> None:
    first, _ = await start_pair(FakeResponse().end(), delay_s=5)
    await first.start_request(NAMED)
    await first.finish(10)
    assert first.upstream.waiting_count == 0
