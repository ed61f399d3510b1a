"""Tests for an embedded node mounted in FastAPI under common ASGI servers: URLs, live reads and disconnects."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from typing import Any

import httpx
import hypercorn
import hypercorn.asyncio
import pytest
import uvicorn
from fastapi import FastAPI, Request

from durable_streams_cluster import EmbeddedNode
from tests.cluster.http_server.harness import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)]

TEXT = {"content-type": "text/plain"}
App = Callable[..., Any]


class HostApp:
    """A FastAPI application with an embedded node mounted at /streams."""

    def __init__(self, *, proxied: str = "", rewritten: bool = False, **settings: Any) -> None:
        """``proxied`` is the path prefix that a proxy stripped. ``rewritten`` removes ``raw_path`` from the scope."""
        self.node = EmbeddedNode(None, **settings)
        app = FastAPI(lifespan=self._lifespan)
        # Mount before startup, as applications do at import time, and add a middleware, which wraps ``receive``.
        app.mount("/streams", self.node.asgi)
        app.mount("/tenants/{name}", self.node.asgi)
        app.middleware("http")(self._passthrough)
        self.app = _rewrite_scope(app, proxied, rewritten=rewritten)

    @contextlib.asynccontextmanager
    async def _lifespan(self, _: FastAPI) -> AsyncIterator[None]:
        async with self.node:
            yield

    async def _passthrough(self, request: Request, call_next: Any) -> Any:
        return await call_next(request)

    @property
    def live_readers(self) -> dict[str, int]:
        assert self.node._run is not None
        return self.node._run._metrics.live_readers


def _rewrite_scope(app: App, root_path: str, *, rewritten: bool) -> App:
    async def wrapped(scope: Any, receive: Any, send: Any) -> None:
        if rewritten:
            scope = {name: value for name, value in scope.items() if name != "raw_path"}  # uvicorn logs the original.
        if root_path:
            # FastAPI's ``root_path`` argument does the same, regardless of the request path.
            scope["root_path"] = root_path
        await app(scope, receive, send)

    return wrapped


@contextlib.asynccontextmanager
async def serve_with_uvicorn(app: App, root_path: str = "", **options: Any) -> AsyncIterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, root_path=root_path, ws="none", **options))
        serving = asyncio.create_task(server.serve([listener]))
        await wait_until(lambda: server.started or serving.done())
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await serving


def serve_with_h11(app: App, root_path: str = "") -> Any:
    return serve_with_uvicorn(app, root_path, http="h11")


@contextlib.asynccontextmanager
async def serve_with_hypercorn(app: App, root_path: str = "") -> AsyncIterator[str]:
    listener = socket.create_server(("127.0.0.1", 0))
    stopping = asyncio.Event()
    started = asyncio.Event()
    address = f"http://127.0.0.1:{listener.getsockname()[1]}"
    config = hypercorn.Config()
    config.bind = [f"fd://{listener.detach()}"]
    config.root_path = root_path

    async def stop() -> None:
        started.set()  # Hypercorn awaits this trigger once it is serving.
        await stopping.wait()

    serving = asyncio.create_task(hypercorn.asyncio.serve(app, config, shutdown_trigger=stop))
    await started.wait()
    try:
        yield address
    finally:
        stopping.set()
        await serving


SERVERS = pytest.mark.parametrize("serve", [serve_with_uvicorn, serve_with_h11, serve_with_hypercorn])


def client(base: str) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=base, trust_env=False, timeout=30)


# --- URLs.

MOUNT_CASES = {
    "plain": ("", "", "/streams", "/streams"),
    # A proxy strips /api, and either the framework or the server is configured with that prefix.
    "the framework's root_path": ("/api", "", "/streams", "/api/streams"),
    "the server's root_path": ("", "/api", "/streams", "/api/streams"),
    "a mount with a space": ("", "", "/tenants/a%20b%C3%A9", "/tenants/a%20b%C3%A9"),
}


@SERVERS
@pytest.mark.parametrize("case", MOUNT_CASES)
@pytest.mark.parametrize("rewritten", [False, True], ids=["raw_path", "no raw_path"])
@pytest.mark.loop("asyncio", timeout_s=40, tasks_end_within_s=20)
async def test_stream_urls_use_public_mount_path(serve: Any, case: str, rewritten: bool) -> None:
    proxied, root_path, request_prefix, public_prefix = MOUNT_CASES[case]
    host = HostApp(proxied=proxied, rewritten=rewritten)
    async with serve(host.app, root_path) as base, client(base) as http:
        stream = f"{base}{request_prefix}/v1/stream/a%2Fb%20%C3%A9%25"
        created = await http.put(stream, headers=TEXT, content=b"one")
        assert created.status_code == 201
        location = created.headers["location"]
        path = "a/b%20%C3%A9%25" if rewritten else "a%2Fb%20%C3%A9%25"
        assert location == f"{base}{public_prefix}/v1/stream/{path}"
        assert (await http.get(location.replace(public_prefix, request_prefix, 1))).content == b"one"
        assert (await http.get(f"{base}{request_prefix}/v1/stream/a/b%20%c3%a9%25")).content == b"one"
        fork = {"stream-forked-from": f"{public_prefix}/v1/stream/a%2Fb%20%C3%A9%25"}
        created = await http.put(f"{base}{request_prefix}/v1/stream/fork", headers=fork)
        assert (created.status_code, created.headers["location"]) == (201, f"{base}{public_prefix}/v1/stream/fork")
        assert (await http.get(f"{base}{request_prefix}/v1/stream/fork")).content == b"one"
        listed = (await http.get(f"{base}{request_prefix}/v1/stream/")).json()["streams"]
        assert [entry["path"] for entry in listed] == ["a/b \u00e9%", "fork"]
        assert f"{public_prefix}/v1/stream/hello" in (await http.get(f"{base}{request_prefix}/")).text
        assert (await http.get(f"{base}{request_prefix}/v2/stream/fork")).status_code == 404


async def test_public_url_overrides_request_url() -> None:
    host = HostApp(public_url="https://example.com/pub")
    async with serve_with_uvicorn(host.app) as base, client(f"{base}/streams/v1/stream") as http:
        created = await http.put("/s", headers=TEXT)
        assert created.headers["location"] == "https://example.com/pub/v1/stream/s"
        assert (await http.put("/f", headers={"stream-forked-from": "/pub/v1/stream/s"})).status_code == 201


# --- Live reads.


@SERVERS
async def test_live_reads_receive_appends_and_end_on_disconnect(serve: Any) -> None:
    host = HostApp()

    async def wait_for_end(mode: str) -> None:
        # Hypercorn takes a closed HTTP/1.1 connection for a half-closed one, so only a response can end the read.
        while serve is serve_with_hypercorn and host.live_readers[mode]:
            await http.post("/s", headers=TEXT, content=b"more")
        await wait_until(lambda: host.live_readers[mode] == 0)

    async with serve(host.app) as base, client(f"{base}/streams/v1/stream") as http:
        assert (await http.put("/s", headers=TEXT, content=b"one")).status_code == 201
        async with http.stream("GET", "/s", params={"offset": "-1", "live": "sse"}) as tail:
            lines = tail.aiter_lines()
            assert [await anext(lines) for _ in range(2)] == ["event: data", "data:one"]
            poll = asyncio.create_task(http.get("/s", params={"offset": "now", "live": "long-poll"}))
            await wait_until(lambda: host.live_readers["long-poll"] == 1)
            assert (await http.post("/s", headers=TEXT, content=b"two")).status_code == 204
            assert (await poll).content == b"two"
            async for line in lines:
                if line == "data:two":
                    break
        await wait_for_end("sse")
        poll = asyncio.create_task(http.get("/s", params={"offset": "now", "live": "long-poll"}))
        await wait_until(lambda: host.live_readers["long-poll"] == 1)
        poll.cancel()
        await wait_for_end("long-poll")


@SERVERS
async def test_drain_ends_live_reads_with_control_event(serve: Any) -> None:
    """ASGI servers wait for open responses first and exit the node's context only afterwards."""
    host = HostApp()
    async with client("") as http, serve(host.app) as base:
        stream = f"{base}/streams/v1/stream/s"
        await http.put(stream, headers=TEXT, content=b"one")
        tail = asyncio.create_task(http.get(stream, params={"offset": "-1", "live": "sse"}))
        await wait_until(lambda: host.live_readers["sse"] == 1)
        host.node.drain()
    text = (await tail).text
    assert "data:one" in text
    assert text.rstrip().splitlines()[-2].startswith('data:{"streamNextOffset"')


async def test_node_stops_if_server_aborts_live_reads() -> None:
    host = HostApp()
    async with client("") as http:
        async with serve_with_uvicorn(host.app, timeout_graceful_shutdown=0) as base:
            stream = f"{base}/streams/v1/stream/s"
            await http.put(stream, headers=TEXT, content=b"one")
            tail = asyncio.create_task(http.get(stream, params={"offset": "-1", "live": "sse"}))
            await wait_until(lambda: host.live_readers["sse"] == 1)
        with contextlib.suppress(httpx.RemoteProtocolError):
            await tail
    assert host.node._run is None
