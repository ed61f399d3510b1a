"""``Client.follow_prefix`` at the limits on the reads of one request and of one principal."""

import asyncio
from contextlib import aclosing

import pytest

from durable_streams_client import NOW, OverloadedError, Page, StreamClosed, StreamData, UnavailableError, tokens
from durable_streams_client.streams import read_limit
from durable_streams_client.streams.prefix import PAGE_BYTES
from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.http_api.multiplex import response
from tests.client.streams.test_prefix import connect as connect_to_node
from tests.client.streams.test_prefix import create
from tests.client.transport.http.test_multiplexer import Reader, connect
from tests.cluster.auth.factories import POLICY, SIGNING_KEY
from tests.cluster.http_api.test_auth import start_authenticated_app, token
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual", timeout_s=3600, tasks_end_within_s=40)
with_and_without_positions = pytest.mark.parametrize("positions", [None, {}])


async def connect_with_limit(live_reads):
    server = await start_authenticated_app(f"{POLICY}[limits]\nlive-reads = {live_reads}")
    return connect(server.app, credentials=token("all:p/"))


async def collect(events, event_type, count, pause_s=0):
    """Return the next events of one type, by path."""
    found = {}
    while len(found) < count:
        if isinstance(event := await anext(events), event_type):
            found[event.path] = event
        await asyncio.sleep(pause_s)
    return found


async def append_after_each_page(client, events):
    async for event in events:
        if isinstance(event, StreamData):
            await asyncio.sleep(0.5)
            await client.stream(event.path).append(b"x")


async def test_reads_more_streams_than_one_request_allows(monkeypatch, caplog):
    monkeypatch.setattr(response, "MAX_OPEN_READS", 4)
    paths = [f"{'ä' * 400}{number}" for number in range(20)]
    async with connect((await start_node()).app, *paths[:10]) as (client, _):
        await client.stream(paths[9]).append(b"old")
        await asyncio.sleep(1)
        async with aclosing(client.follow_prefix("", NOW)) as events, asyncio.timeout(10):  # Responses last 60 s.
            await anext(events)
            for batch in (paths[:10], paths[10:]):
                for path in batch:
                    await create(client, path, b"new")
                found = await collect(events, StreamData, len(batch))
                assert {path: event.page.data for path, event in found.items()} == dict.fromkeys(batch, b"new")
    assert caplog.messages == []


@with_and_without_positions
async def test_fails_at_full_limit_although_other_streams_are_busy(positions):
    async with await connect_with_limit(3) as (client, _):
        for number in range(3):
            await create(client, f"p/{number}", b"x")
        async with aclosing(client.follow_prefix("p/", positions=positions)) as events, asyncio.timeout(60):
            with pytest.raises(OverloadedError, match=r"live_reads.*the limit is 3") as caught:
                await append_after_each_page(client, events)
        assert (caught.value.limit, caught.value.retryable) == ("live_reads", False)


@pytest.mark.loop("asyncio", timeout_s=30)
@pytest.mark.parametrize("live_reads", [0, 2], ids=["watch", "stream"])
async def test_fails_at_full_limit_over_grpc(live_reads, tmp_path, monkeypatch):
    monkeypatch.setattr(read_limit, "MAX_WAIT_S", 1)
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n[limits]\nlive-reads = {1 + live_reads}\n')
    async with (
        EmbeddedNode(None, grpc="127.0.0.1:0", auth_file=str(auth_file)) as node,
        connect_to_node(node, "grpc", tokens.mint(SIGNING_KEY, all="*")) as client,
        aclosing(client.follow_prefix("other/")) as other,
    ):
        await anext(other)
        for path in ("p/1", "p/2"):
            await create(client, path, b"x")
        with pytest.raises(OverloadedError, match="live_reads"):
            await collect(client.follow_prefix("p/"), StreamData, 2)


@pytest.mark.parametrize("is_freed", [False, True])
async def test_watch_waits_for_limit_that_another_reader_fills(is_freed):
    async with await connect_with_limit(1) as (client, _):
        await create(client, "p/1", b"x")
        reader = Reader(client, "p/1")
        await asyncio.sleep(1)
        async with aclosing(client.follow_prefix("p/none/")) as events:
            following = asyncio.create_task(collect(events, StreamData, 1))
            await asyncio.sleep(45)
            if is_freed:
                reader.task.cancel()
            await asyncio.sleep(100)
            following.cancel()
            [outcome] = await asyncio.gather(following, return_exceptions=True)
        assert isinstance(outcome, asyncio.CancelledError if is_freed else OverloadedError)


@with_and_without_positions
@pytest.mark.parametrize("pause_s", [0, 70])
async def test_slow_reader_of_closed_streams_does_not_fail(positions, pause_s):
    async with await connect_with_limit(2) as (client, _):
        for number in range(8):
            await create(client, f"p/{number}", b"x" * 3 * PAGE_BYTES, close=True)
        async with aclosing(client.follow_prefix("p/", positions=positions)) as events:
            assert len(await collect(events, StreamClosed, 8, pause_s)) == 8


@pytest.mark.parametrize("reason", ["backlog", "catch-up", "outage"])
async def test_wait_does_not_count(reason):
    monitor = read_limit.ReadLimitMonitor("p/")
    monitor.record_retry("p/2", OverloadedError("refused", limit="live_reads"))
    failure = asyncio.create_task(monitor.wait_for_failure(lambda: reason != "backlog"))
    for _ in range(10):
        await asyncio.sleep(30)
        if reason == "catch-up":
            monitor.record_event(StreamData("p/1", Page((b"x",), "0", "1", False, False, "text/plain", None, "1")))
        if reason == "outage":
            monitor.record_retry(None, UnavailableError("no leader"))
    assert not failure.done()
    failure.cancel()
