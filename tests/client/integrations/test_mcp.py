"""The MCP event store, on an embedded node, with the MCP SDK's own server.

The MCP SDK takes a second to import, so it is imported when a test runs and not during collection.
"""

import asyncio
import contextlib
import gc
import importlib
import json
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from durable_streams_client import Client
from durable_streams_client.integrations import _writes
from durable_streams_client.transport.clock import loop_time
from tests.client.integrations.embedded import (
    count_read_bytes,
    embedded_client,
    intercept_next,
    list_paths,
    lose_request,
    lose_response,
    virtual_time_client,
)
from tests.support.virtual_time_node import settle

pytestmark = [pytest.mark.slow, pytest.mark.loop("asyncio", timeout_s=60)]

MODULE = "durable_streams_client.integrations.mcp"


class Connection:
    """One HTTP request. The server can send the next event only after the test has received the previous one."""

    def __init__(self, app: Any, method: str, headers: dict[str, str], body: object = None) -> None:
        headers |= {"accept": "application/json, text/event-stream", "content-type": "application/json"}
        raw_headers = [(name.encode(), value.encode()) for name, value in headers.items()]
        scope = {"type": "http", "method": method, "path": "/mcp", "query_string": b"", "headers": raw_headers}
        self.headers: dict[bytes, bytes] = {}
        self._input: asyncio.Queue[Any] = asyncio.Queue()
        self._input.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})
        self._output: asyncio.Queue[str] = asyncio.Queue()
        self.task = asyncio.create_task(app(scope, self._input.get, self._send))

    async def _send(self, message: Any) -> None:
        self.headers |= dict(message.get("headers", ()))
        if message.get("body"):
            self._output.put_nowait(message["body"].decode())
            await self._output.join()

    async def receive(self) -> tuple[str, Any]:
        """Return the next event's ID, and its progress text, result or error. A priming event has None."""
        fields = dict(re.findall(r"(\w+): (.*)\r\n", await self._output.get()))
        self._output.task_done()
        message = json.loads(fields["data"] or "{}")
        outcome = message.get("result", message.get("error"))
        return fields.get("id", ""), message["params"]["message"] if "params" in message else outcome

    async def discard_response(self) -> None:
        await self._output.get()
        self._output.task_done()
        await self.task

    async def cut(self) -> None:
        self._input.put_nowait({"type": "http.disconnect"})
        await self.task


class Call:
    """A session with one running tool call, whose request ID is the same in every session."""

    def __init__(self, app: Any, contexts: asyncio.Queue[Any], version: str) -> None:
        self._app = app
        self._contexts = contexts
        self._version = version
        self.headers: dict[str, str] = {}
        self.connections: list[Connection] = []

    def connect(self, method: str, body: object = None, **headers: str) -> Connection:
        self.connections.append(Connection(self._app, method, self.headers | headers, body))
        return self.connections[-1]

    async def start(self) -> None:
        """Start the call, receive one notification and disconnect."""
        params = {"protocolVersion": self._version, "capabilities": {}, "clientInfo": {"name": "t", "version": "1"}}
        opening = self.connect("POST", {"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params})
        while (await opening.receive())[1] is None:
            pass
        session_id = opening.headers[b"mcp-session-id"].decode()
        self.headers = {"mcp-session-id": session_id, "mcp-protocol-version": self._version}
        await self.connect("POST", {"jsonrpc": "2.0", "method": "notifications/initialized"}).task
        params = {"name": "wait", "_meta": {"progressToken": 1}}
        call = self.connect("POST", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params})
        self._context = await self._contexts.get()
        await self.notify("first")
        self.event_ids = [(event := await call.receive())[0]]
        if event[1] is None:
            self.event_ids.append((await call.receive())[0])
        await call.cut()

    async def notify(self, *texts: str) -> None:
        for text in texts:
            await self._context.session.report_progress(0, message=text)

    def resume(self, event_id: str | None = None) -> Connection:
        return self.connect("GET", **{"last-event-id": event_id or self.event_ids[-1]})


async def receive_until(connection: Connection, last: str) -> list[str]:
    texts: list[str] = []
    while last not in texts:
        if (text := (await connection.receive())[1]) is not None:
            texts.append(text)
    return texts


@contextlib.asynccontextmanager
async def serve(client: Client, **options: Any) -> AsyncIterator[Callable[..., Awaitable[Call]]]:
    """Run an MCP server, and yield a function that starts a call in a new session."""
    from mcp.server import Server

    from durable_streams_client.integrations.mcp import DurableStreamsEventStore

    contexts: asyncio.Queue[Any] = asyncio.Queue()
    calls: list[Call] = []
    is_done = asyncio.Event()

    async def wait(context: Any, _params: Any) -> Any:
        contexts.put_nowait(context)
        await is_done.wait()
        return {"content": []}

    async def start_call(version: str = "2025-11-25") -> Call:
        calls.append(Call(app, contexts, version))
        await calls[-1].start()
        return calls[-1]

    server = Server("test", on_call_tool=wait)
    store = DurableStreamsEventStore(client, **options)
    mcp_app = server.streamable_http_app(event_store=store, host="mcp.example")

    async def authenticate(scope: Any, receive: Any, send: Any) -> None:
        scope["user"] = f"user-{len(calls)}"
        await mcp_app(scope, receive, send)

    app = store.middleware(authenticate)
    async with server.session_manager.run():
        yield start_call
        for call in calls:
            for connection in call.connections:
                await connection.cut()
        is_done.set()  # Each running call would delay the shutdown by a second.
        await settle()


async def wait_until_stored(client: Client, text: str) -> list[Any]:
    """Wait until the only session has stored a notification, and return its records."""
    (path,) = [stream.path async for stream in client.list()]
    records = []
    async with client.stream(path).consume() as consumer:
        async for record in consumer.iter_json():
            records.append(record)
            if record["message"].get("params", {}).get("message") == text:
                break
    return records


def test_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "mcp", None)
    monkeypatch.delitem(sys.modules, MODULE, raising=False)
    with pytest.raises(ImportError, match=r"durable-streams-cluster\[mcp\]"):
        importlib.import_module(MODULE)


@pytest.mark.loop("asyncio")
async def test_store_without_middleware_names_the_fix() -> None:
    from durable_streams_client.integrations.mcp import DurableStreamsEventStore

    with pytest.raises(RuntimeError, match=r"store\.middleware\(app\)"):
        await DurableStreamsEventStore(Client()).store_event("1", None)


def test_rejects_invalid_ttl() -> None:
    from durable_streams_client.integrations.mcp import DurableStreamsEventStore

    with pytest.raises(ValueError, match="ttl_s"):
        DurableStreamsEventStore(Client(), ttl_s=0)


@pytest.mark.parametrize("version", ["2025-06-18", "2025-11-25"])
async def test_resume_during_notifications_delivers_each_once_in_order(version: str) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call(version)
        texts = [str(number) for number in range(30)]
        await call.notify(*texts[:10])
        _, received = await asyncio.gather(call.notify(*texts[10:]), receive_until(call.resume(), texts[-1]))
        assert received == texts


async def test_priming_event_resumes_from_start_of_its_request() -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        await call.notify("second")
        assert await receive_until(call.resume(call.event_ids[0]), "second") == ["first", "second"]


@pytest.mark.parametrize("is_cut", [False, True])
async def test_event_between_replay_and_live_delivery_is_not_lost(is_cut: bool) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        await call.notify("replayed")
        await wait_until_stored(client, "replayed")
        sizes = count_read_bytes(client)
        connection = call.resume()  # It does not receive yet, so the priming event cannot be sent.
        while len(b"[]") not in sizes:  # The replay ends with an empty page.
            await settle()
        await call.notify("between")
        for _ in range(3):  # Leave time for an append to commit.
            await client.stream("other").create()
        if is_cut:
            await connection.cut()
            connection = call.resume()
        _, received = await asyncio.gather(call.notify("live"), receive_until(connection, "live"))
        assert received == ["replayed", "between", "live"]


async def test_replay_reads_only_recent_events() -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        await call.notify("old" * 50_000, *map(str, range(110)))
        await wait_until_stored(client, "109")
        connection = call.resume()
        while (event := await connection.receive())[1] != "108":
            pass
        await connection.cut()
        sizes = count_read_bytes(client)
        assert await receive_until(call.resume(event[0]), "109") == ["109"]
        assert sum(sizes) < 100_000


@pytest.mark.parametrize("fault", [lose_request, lose_response])
async def test_event_is_stored_once_after_unknown_outcome(fault: Any) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        intercept_next(client, "create", fault)
        call = await start_call()
        intercept_next(client, "begin_append", fault)
        await call.notify("retried", "last")
        records = await wait_until_stored(client, "last")
        assert [record["message"]["params"]["message"] for record in records[1:]] == ["first", "retried", "last"]


async def test_sessions_with_same_request_id_are_isolated() -> None:
    async with embedded_client() as client, serve(client) as start_call:
        victim = await start_call()
        attacker = await start_call()
        await victim.notify("secret")
        await attacker.notify("own")
        own_id = attacker.event_ids[0]
        for event_id in (*victim.event_ids, "-1", f"../{own_id}", f"{own_id}f", own_id + "ff" * 1000):
            await attacker.resume(event_id).task  # The response would block if it had an event.
        assert await receive_until(attacker.resume(), "own") == ["own"]
        assert await receive_until(victim.resume(), "secret") == ["secret"]


async def test_session_sends_live_events_but_does_not_recreate_deleted_stream() -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        (stream,) = [stream async for stream in client.list("mcp/")]
        assert stream.ttl_s == 3600
        await client.stream(stream.path).delete()
        connection = call.resume()
        assert (await connection.receive())[1] is None
        await call.notify("live")
        assert await receive_until(connection, "live") == ["live"]
        assert [stream async for stream in client.list("mcp/")] == []


@pytest.mark.parametrize("is_missed", [False, True])
async def test_warns_only_if_client_missed_trimmed_event(is_missed: bool, caplog: pytest.LogCaptureFixture) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        (path,) = await list_paths(client)
        stream = client.stream(path)
        await stream.trim(before=(await stream.head()).offset)
        await call.notify("retained")
        await wait_until_stored(client, "retained")
        connection = call.resume(call.event_ids[0] if is_missed else None)
        assert await receive_until(connection, "retained") == ["retained"]
        assert ("replay skips events" in caplog.text) == is_missed


async def test_request_fails_if_its_response_is_gone(caplog: pytest.LogCaptureFixture) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        ping = call.connect("POST", {"jsonrpc": "2.0", "id": 2, "method": "ping"})
        priming_id, _ = await ping.receive()
        await ping.receive()
        await client.delete_prefix("mcp/")
        _, error = await call.resume(priming_id).receive()
        assert "no longer available" in error["message"]
        assert "replay skips events" in caplog.text


async def test_new_request_stores_events_after_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    async with embedded_client() as client, serve(client) as start_call:
        call = await start_call()
        await client.delete_prefix("mcp/")
        monkeypatch.setattr(_writes, "loop_time", lambda: loop_time() + 3600)
        ping = call.connect("POST", {"jsonrpc": "2.0", "id": 2, "method": "ping"})
        while (await ping.receive())[1] is None:
            pass
        assert len([stream async for stream in client.list("mcp/")]) == 1


async def test_session_survives_garbage_collection() -> None:
    async with embedded_client() as client, serve(client) as start_call:
        await start_call()  # Long-lived tasks of libraries inherit the context of the first session.
        call = await start_call()
        call.connections.clear()
        gc.collect()
        assert await receive_until(call.resume(call.event_ids[0]), "first") == ["first"]


async def test_stores_each_session_under_the_prefix_of_its_user() -> None:
    async with embedded_client() as client, serve(client, prefix=lambda request: request.user) as start_call:
        first = await start_call()
        _ = await start_call()
        await first.notify("missed")
        assert await receive_until(first.resume(), "missed") == ["missed"]
        assert [stream.path.split("/")[0] async for stream in client.list()] == ["user-1", "user-2"]


@pytest.mark.loop("virtual", timeout_s=600)
@pytest.mark.parametrize("version", ["2025-06-18", "2025-11-25"])
@pytest.mark.parametrize("ending", ["response", "end of session"])
async def test_stream_expires_only_after_silent_call_has_ended(version: str, ending: str) -> None:
    async with virtual_time_client() as client, serve(client, ttl_s=3) as start_call:
        call = await start_call(version)
        await call.notify("missed")
        await asyncio.sleep(12)
        connection = call.resume()
        assert await receive_until(connection, "missed") == ["missed"]
        await connection.cut()
        if ending == "response":  # The MCP SDK answers a cancelled request with an error.
            params = {"requestId": 1}
            await call.connect("POST", {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": params}).task
        else:
            await call.connect("DELETE").task
        await asyncio.sleep(8)
        assert await list_paths(client) == []


@pytest.mark.loop("virtual", timeout_s=600)
@pytest.mark.parametrize("is_rejected", [False, True])
async def test_accepted_call_renews_stream_that_is_about_to_expire(is_rejected: bool) -> None:
    async with virtual_time_client() as client, serve(client, ttl_s=6) as start_call:
        call = await start_call("2025-06-18")
        await call.connect(
            "POST", {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}
        ).task
        await asyncio.sleep(5.9)
        body = {
            "jsonrpc": "invalid" if is_rejected else "2.0",
            "id": 2,
            "method": "tools/call",
            "params": {"name": "wait"},
        }
        connection = call.connect("POST", body)
        if is_rejected:
            await connection.discard_response()
        await asyncio.sleep(15)
        assert len(await list_paths(client)) == (0 if is_rejected else 1)
