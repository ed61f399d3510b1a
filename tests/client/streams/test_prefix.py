"""``Client.follow_prefix`` against an embedded node, over gRPC and over HTTP."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import (
    NOW,
    START,
    Client,
    ClientClosedError,
    Page,
    PermissionDeniedError,
    PrefixEvent,
    PrefixListed,
    StreamCreated,
    StreamData,
    StreamFailed,
    UnavailableError,
    sync,
    tokens,
)
from durable_streams_client.streams.prefix import MAX_QUEUED_EVENTS, PAGE_BYTES, PrefixFollower
from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.api import prefix_watch
from durable_streams_cluster.common.errors import Unavailable
from tests.cluster.auth.factories import SIGNING_KEY

pytestmark = pytest.mark.loop("asyncio", timeout_s=60, tasks_end_within_s=20)
both_transports = pytest.mark.parametrize("transport", ["grpc", "http"])


def connect(node: EmbeddedNode, transport: str, token: str | None = None) -> Client:
    assert node.target is not None
    return Client(node.target, token=token) if transport == "grpc" else node.client(token=token)


@asynccontextmanager
async def running_client(transport: str) -> AsyncIterator[Client]:
    async with EmbeddedNode(None, grpc="127.0.0.1:0") as node, connect(node, transport) as client:
        yield client


async def create(client: Client, path: str, data: bytes, *, close: bool = False) -> None:
    stream = client.stream(path, content_type="text/plain")
    await stream.create()
    await stream.append(data, close=close)


async def take(events: AsyncIterator[PrefixEvent], count: int) -> dict[str, list[object]]:
    """Return the next events by path: the bytes of each page, and the class name of any other event."""
    received: dict[str, list[object]] = {}
    for _ in range(count):
        event = await anext(events)
        path = "" if isinstance(event, PrefixListed) else event.path
        summary = event.page.data if isinstance(event, StreamData) else type(event).__name__.removeprefix("Stream")
        received.setdefault(path, []).append(summary)
    return received


class WatchOutage:
    """A context in which a client's prefix watch is disconnected."""

    def __init__(self, client: Client) -> None:
        transport: Any = client.session.transport
        self._watch_prefix = transport.watch_prefix
        transport.watch_prefix = self._watch
        self._is_connected = asyncio.Event()
        self._is_connected.set()

    async def _watch(self, *args: Any) -> None:
        await self._is_connected.wait()
        self._attempt = asyncio.create_task(self._watch_prefix(*args))
        try:
            await asyncio.wait([self._attempt])
        finally:
            self._attempt.cancel()
        raise UnavailableError("the connection was cut")

    async def __aenter__(self) -> None:
        self._is_connected.clear()
        self._attempt.cancel()
        await asyncio.wait([self._attempt])

    async def __aexit__(self, *_: object) -> None:
        self._is_connected.set()


@both_transports
async def test_reports_life_cycle_of_streams(transport: str) -> None:
    async with running_client(transport) as client, aclosing(client.follow_prefix("runs/")) as events:
        await create(client, "runs/ä b?", b" one\r\n\xff\r")
        await create(client, "other", b"no")
        assert await take(events, 3) == {"runs/ä b?": ["Created", b" one\r\n\xff\r"], "": ["PrefixListed"]}

        stream = client.stream("runs/2", content_type="application/json")
        await stream.create(metadata={"by": "me"})
        created = await anext(events)
        assert isinstance(created, StreamCreated)
        assert (created.content_type, created.metadata_json) == ("application/json", '{"by":"me"}')
        tail = (await stream.append({"a": 1})).next_offset
        data = await anext(events)
        assert isinstance(data, StreamData)
        assert (data.page.json(), data.page.next_offset, data.page.stream_id) == ([{"a": 1}], tail, created.stream_id)
        await stream.close()
        assert await take(events, 1) == {"runs/2": ["Closed"]}
        await stream.delete()
        assert await take(events, 1) == {"runs/2": ["Deleted"]}


@both_transports
async def test_resumes_with_changes_that_happened_while_disconnected(transport: str) -> None:
    async with running_client(transport) as client, aclosing(client.follow_prefix("", NOW)) as events:
        outage = WatchOutage(client)
        for path in ("kept", "closed", "deleted", "replaced"):
            await create(client, path, b"skipped", close=path == "closed")
        assert (await take(events, 6))["closed"] == ["Created", "Closed"]
        await client.stream("kept").append(b"before")
        assert await take(events, 1) == {"kept": [b"before"]}
        async with outage:
            await client.stream("kept").append(b"during")
            await client.stream("deleted").delete()
            await client.stream("replaced").delete()
            await create(client, "replaced", b"successor")
            await create(client, "new", b"first")
        assert await take(events, 7) == {
            "kept": [b"during"],
            "deleted": ["Deleted"],
            "replaced": ["Deleted", "Created", b"successor"],
            "new": ["Created", b"first"],
        }


@pytest.mark.parametrize("offset", [START, NOW])
async def test_ignores_successor_that_read_finds_before_watch(offset: str) -> None:
    """From ``START`` the read gets the successor's data, and from an offset it gets ``RetentionGoneError``."""
    async with running_client("grpc") as client:
        outage = WatchOutage(client)
        may_read = asyncio.Event()
        transport: Any = client.session.transport
        follow = transport.follow

        async def follow_later(*args: Any) -> AsyncGenerator[Page]:
            await may_read.wait()
            async with aclosing(follow(*args)) as pages:
                async for page in pages:
                    yield page

        transport.follow = follow_later
        await create(client, "s", b"old")
        follower = PrefixFollower(client.session, "", offset)
        async with aclosing(follower.events()) as events:
            await take(events, 2)
            async with outage:
                await client.stream("s").delete()
                await create(client, "s", b"successor")
                may_read.set()
                await follower._reads["s"]
            assert await take(events, 3) == {"s": ["Deleted", "Created", b"successor"]}


async def test_reconnects_after_interruption_only_if_call_has_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    """While a shard is down on every node, a call must last, or the other shards would not be watched."""
    interrupted = prefix_watch.Interrupted(Unavailable("shard 1 is down"))
    scripts = [[prefix_watch.Listed(), interrupted], [interrupted]]
    run = prefix_watch.PrefixWatch.run

    async def run_after_script(watch: prefix_watch.PrefixWatch, emit: prefix_watch.Emit) -> None:
        for event in scripts.pop(0):
            await emit(event)
        await (asyncio.Event().wait() if scripts else run(watch, emit))

    monkeypatch.setattr(prefix_watch.PrefixWatch, "run", run_after_script)
    async with running_client("grpc") as client, aclosing(client.follow_prefix("")) as events:
        await create(client, "s", b"data")
        assert await take(events, 3) == {"": ["PrefixListed"], "s": ["Created", b"data"]}


@both_transports
async def test_reports_denied_stream_and_continues(transport: str, tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n')
    async with (
        EmbeddedNode(None, grpc="127.0.0.1:0", auth_file=str(auth_file)) as node,
        node.client(token=tokens.mint(SIGNING_KEY, all="*")) as writer,
        connect(node, transport, tokens.mint(SIGNING_KEY, list="runs/", read="runs/mine")) as client,
        aclosing(client.follow_prefix("runs/")) as events,
    ):
        await take(events, 1)
        await create(writer, "runs/theirs", b"secret")
        assert await take(events, 1) == {"runs/theirs": ["Created"]}
        failed = await anext(events)
        assert isinstance(failed, StreamFailed)
        assert (failed.path, type(failed.error)) == ("runs/theirs", PermissionDeniedError)
        await create(writer, "runs/mine", b"data")
        assert await take(events, 2) == {"runs/mine": ["Created", b"data"]}
        with pytest.raises(PermissionDeniedError, match="list:other/"):
            await anext(client.follow_prefix("other/"))


@both_transports
async def test_delivers_backlog_that_exceeds_all_buffers(transport: str) -> None:
    appends = [bytes([number]) * PAGE_BYTES for number in range(2 * MAX_QUEUED_EVENTS)]
    async with running_client(transport) as client, aclosing(client.follow_prefix("")) as events:
        await take(events, 1)
        stream = client.stream("s", content_type="application/octet-stream")
        await stream.create()
        for data in appends:
            await stream.append(data)
        assert await take(events, 1 + len(appends)) == {"s": ["Created", *appends]}


@both_transports
async def test_closing_client_fails_iteration(transport: str) -> None:
    async with running_client(transport) as client:
        events = client.follow_prefix("")
        await take(events, 1)
        await client.aclose()
        with pytest.raises(ClientClosedError):
            await anext(events)


@both_transports
async def test_blocking_client_follows_prefix(transport: str) -> None:
    async with EmbeddedNode(None, grpc="127.0.0.1:0") as node:

        def follow() -> bytes:
            assert node.target is not None
            with sync.Client(node.target) if transport == "grpc" else node.sync_client() as client:
                client.stream("s", content_type="text/plain").create()
                client.stream("s").append(b"data")
                with closing(client.follow_prefix("")) as events:
                    return next(event.page.data for event in events if isinstance(event, StreamData))

        assert await asyncio.to_thread(follow) == b"data"


async def test_rejects_offset_of_one_stream() -> None:
    async with Client() as client:
        with pytest.raises(ValueError, match="only from offset -1 or now"):
            await anext(client.follow_prefix("", "0000000000000001_0000000000000001"))
