"""Resumption of SSE reads by a client that behaves like a browser's ``EventSource`` (WHATWG HTML 9.2)."""

import json
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ClusterError, Overloaded, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api.mount import MountedApp
from durable_streams_cluster.streams.commands import Trim
from tests.regression.http_helpers import close, delete, get, post, put, response_offset, start_request
from tests.support import asgi
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

BROWSER = ("accept: text/event-stream", "cache-control: no-cache")
SSE = "offset=-1&live=sse"


class EventSource:
    """A reader of the stream ``s`` that always connects with the same URL."""

    def __init__(self, world: World, query: str = SSE) -> None:
        self._world = world
        self._query = query
        self.last_id = self.text = ""
        self.retry_ms = self.closes = 0

    async def connect(self) -> asgi.Exchange:
        headers = [*BROWSER, f"last-event-id: {self.last_id}"] if self.last_id else BROWSER
        return await start_request(self._world, "\n".join([f"GET /v1/stream/s?{self._query}", *headers, "", ""]))

    async def listen(self, max_bytes: int | None = None) -> asgi.Exchange:
        """Connect, and lose the connection after ``max_bytes`` or at the tail."""
        exchange = await self.connect()
        await self.receive(exchange, max_bytes)
        return exchange

    async def receive(self, exchange: asgi.Exchange, max_bytes: int | None = None) -> None:
        exchange.disconnect()
        await exchange.finish()
        if exchange.status != 200:
            return
        kind = ""
        event_id = ""
        data = list[str]()
        for line in exchange.body[:max_bytes].decode().split("\n")[:-1]:
            match line.partition(":"):
                case "event", _, value:
                    kind = value.strip()
                case "data", _, value:
                    data.append(value)
                case "id", _, value:
                    event_id = value
                case "retry", _, value:
                    self.retry_ms = int(value)
                case "", "", "":
                    self.last_id = event_id
                    self.text += "\n".join(data) if kind == "data" else ""
                    self.closes += kind == "control" and "streamClosed" in json.loads(data[0])
                    kind = ""
                    data = []


def fail_reads(world: World, error: ClusterError, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(*_: Any, **__: Any) -> None:
        raise error

    monkeypatch.setattr(world.streams, "read", read)


@pytest.mark.slow
async def test_delivers_data_and_close_once_wherever_connection_is_cut() -> None:
    world = await start_node()
    await put(world, "s", "one\r")
    first = await EventSource(world).connect()
    await post(world, "s", "\n")  # Completes a CRLF, so it has no data event.
    await post(world, "s", "two\r")
    await post(world, "s", "\nthree", "stream-closed: true")
    await first.finish()
    for cut in range(len(first.body) + 1):
        source = EventSource(world)
        await source.receive(first, cut)
        statuses = [(await source.listen()).status for _ in range(2)]
        assert (source.text, source.closes, statuses[-1]) == ("one\ntwo\nthree", 1, 204), cut


@pytest.mark.parametrize(("content", "start"), [("old", "offset=now"), ("", "offset=now"), ("", "offset=-1")])
async def test_resumes_when_cut_before_first_data(content: str, start: str) -> None:
    world = await start_node()
    await put(world, "s", content)
    source = EventSource(world, f"{start}&live=sse")
    await source.listen()
    await post(world, "s", "new")
    resumed = await source.listen()
    assert (source.text, source.retry_ms, resumed.header(b"vary")) == ("new", 1000, b"last-event-id")


@pytest.mark.parametrize(
    ("start", "text"),
    [("tail=1", "bcd"), ("tail=0", "cd"), ("since=2000-01-01T00:00:00Z", "abcd"), ("tail=2&limit=1", "abcd")],
)
async def test_id_overrides_relative_start(start: str, text: str) -> None:
    world = await start_node()
    await put(world, "s", "a")
    await post(world, "s", "b")
    source = EventSource(world, f"{start}&live=sse")
    await source.listen()
    await post(world, "s", "c")
    await post(world, "s", "d")
    await source.listen()
    assert source.text == text


async def test_reports_close_that_happened_while_disconnected() -> None:
    world = await start_node()
    await put(world, "s", "one")
    source = EventSource(world)
    await source.listen()
    await close(world, "s")
    assert ((await source.listen()).status, source.closes) == (200, 1)
    end = await source.listen()
    assert (end.status, end.header(b"vary"), end.header(b"cache-control")) == (204, b"last-event-id", b"no-store")


@pytest.mark.parametrize(("content", "status", "text"), [("old", 410, "old"), ("", 200, "new")])
async def test_closing_id_does_not_apply_to_recreated_stream(content: str, status: int, text: str) -> None:
    world = await start_node()
    await put(world, "s", content, "stream-closed: true")
    source = EventSource(world)
    await source.listen()
    await delete(world, "s")
    assert (await source.listen()).status == 404
    await put(world, "s", "new", "stream-closed: true")
    assert ((await source.listen()).status, source.text) == (status, text)


async def test_stops_instead_of_skipping_trimmed_data() -> None:
    world = await start_node()
    await put(world, "s", "one")
    source = EventSource(world)
    await source.listen()
    await post(world, "s", "two")
    await post(world, "s", "three")
    await world.driver.group.propose(Trim("s", world.driver.replica.store.committed.find("s").id, 6), 1)
    assert (await source.listen()).status == 410


@pytest.mark.parametrize("event_id", ["-1", "now", "7", ":closed", "\\xff", f"{0:016}_{0:016}:open"])
async def test_rejects_malformed_id(event_id: str) -> None:
    world = await start_node()
    await put(world, "s", "one")
    response = await get(world, "s", SSE, f"last-event-id: {event_id}")
    assert (response.status, json.loads(response.body)["error"]["field"]) == (400, "Last-Event-ID")


@pytest.mark.parametrize(("generation_delta", "position", "status"), [(0, 1, 400), (1, 3, 410)])
async def test_error_names_id_instead_of_offset_parameter(generation_delta: int, position: int, status: int) -> None:
    world = await start_node()
    generation = int(str(response_offset(await put(world, "s", "one")))[:16]) + generation_delta
    response = await get(world, "s", SSE, f"last-event-id: {generation:016}_{position:016}")
    assert (response.status, json.loads(response.body)["error"]["field"]) == (status, "Last-Event-ID")


@pytest.mark.parametrize("query", ["offset=-1", "offset=-1&live=long-poll"])
async def test_cacheable_reads_ignore_id(query: str) -> None:
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    assert (await get(world, "s", query, f"last-event-id: {tail}")).body == b"one"


@pytest.mark.parametrize(
    ("error", "status", "retry_ms"),
    [(Unavailable("no leader"), 503, 1000), (Overloaded(Limit.WRITES, "busy", 7), 429, 7000)],
)
async def test_only_event_source_gets_200_for_transient_error(
    error: ClusterError, status: int, retry_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = await start_node()
    await put(world, "s", "one")
    source = EventSource(world)
    new_source = EventSource(world)
    await source.listen()
    fail_reads(world, error, monkeypatch)
    for reader in (source, new_source):
        response = await reader.listen()
        assert (response.status, response.header(b"content-type")) == (200, b"text/event-stream")
        assert (response.header(b"cache-control"), reader.retry_ms) == (b"no-store", retry_ms)
    assert (await get(world, "s", SSE, "accept: text/event-stream")).status == status
    assert (await get(world, "s", "offset=-1&live=long-poll", *BROWSER)).status == status
    monkeypatch.undo()
    await post(world, "s", "two")
    await source.listen()
    assert (source.text, source.retry_ms) == ("onetwo", 1000)


async def test_accepts_last_event_id_as_a_query_parameter(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    await put(world, "s", "one")
    source = EventSource(world)
    await source.listen()
    await post(world, "s", "two", "stream-closed: true")
    query = f"{SSE}&lastEventId={source.last_id}"
    await source.receive(await get(world, "s", query))
    assert source.text == "onetwo"
    assert (await get(world, "s", query, f"last-event-id: {source.last_id}")).status == 204
    assert (await get(world, "s", f"{SSE}&lastEventId={source.last_id.replace(':', '%3A')}")).status == 204
    assert json.loads((await get(world, "s", f"{SSE}&lastEventId=x")).body)["error"]["field"] == "lastEventId"
    fail_reads(world, Unavailable("no leader"), monkeypatch)
    assert (await get(world, "s", query)).status == 200


@pytest.mark.parametrize("target", [f"/v1/stream/s?{SSE}", "/v1/yjs/s/docs/d?awareness=default&offset=now&live=true"])
async def test_keeps_reconnecting_while_embedded_node_is_stopped(target: str) -> None:
    exchange = asgi.parse("\n".join([f"GET {target}", *BROWSER]))
    exchange.start(MountedApp(Limits(), None))
    await settle()
    assert (exchange.status, exchange.body) == (200, b": status 503\nretry:1000\n")
