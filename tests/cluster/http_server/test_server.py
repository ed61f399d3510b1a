"""The HTTP server's responses to valid and malformed requests, over real sockets."""

import asyncio
import json
from typing import Any

import pytest

from durable_streams_cluster.http_api.headers import COMMON
from tests.cluster.http_server.harness import GET, GatedApp, echo, read_all, serving, wait_until

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

# --- Valid requests.


async def test_serves_sequential_requests_on_one_connection() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        for body in (b"one", b"", b"three"):
            client.send(b"POST /a%%20b?q HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
            status, headers, echoed = await client.response()
            assert (status, headers["x-path"], echoed) == (200, "/a b", body)
            assert headers["date"] == "Tue, 14 Nov 2023 22:13:20 GMT"
            assert "server" not in headers
            assert "connection" not in headers
        assert world.server.state.total_requests == 3


async def test_accepts_chunked_and_large_bodies() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n")
        for part in (b"3\r\nabc\r\n", b"4\r\nde", b"fg\r\n", b"0\r\n\r\n"):
            client.send(part)
            await client.writer.drain()
        assert (await client.response())[2] == b"abcdefg"
        large = bytes(range(256)) * 8192
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%s" % (len(large), large))
        assert (await client.response())[2] == large


async def test_sends_100_continue() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n")
        assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        client.send(b"hi")
        assert (await client.response())[2] == b"hi"


async def test_serves_pipelined_requests_in_order() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"".join(b"GET /%d HTTP/1.1\r\nhost: a\r\n\r\n" % number for number in range(20)))
        assert [(await client.response())[1]["x-path"] for _ in range(20)] == [f"/{number}" for number in range(20)]


async def test_rejects_target_with_fragment() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"DELETE /a#b HTTP/1.1\r\nhost: a\r\n\r\n")
        assert (await client.response())[0] == 400


@pytest.mark.parametrize(("target", "path"), [(b"http://host:1/p?q", "/p"), (b"http://host", "/"), (b"//a", "//a")])
async def test_parses_all_request_target_forms(target: bytes, path: str) -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"GET %s HTTP/1.1\r\nhost: a\r\n\r\n" % target)
        assert (await client.response())[1]["x-path"] == path


@pytest.mark.parametrize("split", [False, True])
async def test_upgrade_offer_preserves_body(split: bool) -> None:
    """Java's client offers h2c on its first request, even if that is a POST."""
    async with serving(echo) as world:
        client = await world.connect()
        head = (
            b"POST /x HTTP/1.1\r\nhost: a\r\nconnection: Upgrade, HTTP2-Settings\r\n"
            b"upgrade: h2c\r\nhttp2-settings: AAMAAABk\r\ncontent-length: 5\r\n\r\n"
        )
        client.send(head)
        if split:
            await client.writer.drain()
            await wait_until(lambda: bool(world.server.state.tasks))
        client.send(b"hello" + GET)
        assert (await client.response())[2] == b"hello"
        assert await client.status() == 200


async def test_http_1_0_response_is_not_chunked() -> None:
    gate = GatedApp()
    gate.open.set()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(b"GET / HTTP/1.0\r\n\r\n")
        head, _, body = (await client.read_until_closed()).partition(b"\r\n\r\n")
        assert b"transfer-encoding" not in head
        assert b"connection: close" in head
        assert body == b"done"


async def test_strips_whitespace_around_header_values() -> None:
    seen: list[list[tuple[bytes, bytes]]] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.append(scope["headers"])
        await echo(scope, receive, send)

    async with serving(app) as world:
        client = await world.connect()
        client.send(b"GET / HTTP/1.1\r\nhost: a \r\nproducer-id:\t p \t\r\nx: a \t b\r\ny: \t \r\n\r\n")
        assert await client.status() == 200
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue \r\ncontent-length: 0 \r\n\r\n")
        assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        assert await client.status() == 200
    assert seen[0] == [(b"host", b"a"), (b"producer-id", b"p"), (b"x", b"a \t b"), (b"y", b"")]


@pytest.mark.parametrize(
    ("version", "hosts", "status"),
    [
        *((b"1.1", [host], 200) for host in (b"", b"a-b.Example.:80", b"[::1]:4437", b"[fe80::1%25eth_0]", b"~a")),
        (b"1.0", [], 200),
        (b"1.0", [b"a"], 200),
        (b"1.1", [], 400),
        *((b"1.1", hosts, 400) for hosts in ([b"a", b"a"], [b"a", b"b"], [b"", b""], [b"", b"a"])),
        (b"1.0", [b"a", b"a"], 400),
        *(
            (b"1.1", [host], 400)
            for host in (b"a b", b"a/b", b"a@b", b"a,b", b'"a"', b"<a>", b"a\\b", b"a\xff", b"a?b")
        ),
        (b"1.0", [b"a/b"], 400),
    ],
)
@pytest.mark.parametrize("extra", [b"", b"upgrade: h2c\r\nconnection: upgrade\r\n"])
async def test_requires_exactly_one_valid_host(version: bytes, hosts: list[bytes], status: int, extra: bytes) -> None:
    async with serving(echo) as world:
        lines = b"".join(b"Host: %s\r\n" % host for host in hosts)
        for after_valid_request in (False, True):
            client = await world.connect()
            assert not after_valid_request or await client.get() == 200
            client.send(b"GET / HTTP/%s\r\n%s%s\r\n" % (version, lines, extra))
            assert await client.status() == status


async def test_ignores_host_in_trailers() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        for _ in range(2):
            client.send(b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n0\r\nhost: b c\r\n\r\n")
            assert await client.status() == 200


# --- Malformed requests.


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),
        (b"GET / HTTP/1.1\r\nhost a\r\n\r\n", 400),
        (b"GET /\xc3\xa9 HTTP/1.1\r\nhost: a\r\n\r\n", 400),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"CONNECT example.com:80 HTTP/1.1\r\nhost: a\r\n\r\n", 405),
    ],
)
async def test_rejects_malformed_request(sent: bytes, status: int) -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(sent)
        actual_status, headers, body = await client.response()
        assert actual_status == status
        assert headers["connection"] == "close"
        # Without the CORS headers, a browser script would only see a network error.
        assert {name: headers.get(name.decode()) for name, _ in COMMON} == {n: v.decode() for n, v in COMMON}
        assert (headers["content-type"], headers["cache-control"]) == ("application/json", "no-store")
        assert json.loads(body)["error"].keys() == {"code", "message"}
        assert await client.read_until_closed() == b""


async def test_cors_allows_only_configured_origins() -> None:
    async def app(_: Any, __: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [*COMMON, (b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    async with serving(app, origins=frozenset([b"https://mine.test"])) as world:
        client = await world.connect()
        for origin, allowed in (("https://mine.test", "https://mine.test"), ("https://other.test", None), (None, None)):
            client.send(
                b"GET / HTTP/1.1\r\nhost: a\r\n" + (f"origin: {origin}\r\n".encode() if origin else b"") + b"\r\n"
            )
            _, headers, _ = await client.response()
            assert (headers.get("access-control-allow-origin"), headers["vary"]) == (allowed, "origin")
            assert headers.get("access-control-allow-credentials") == ("true" if allowed else None)
            assert headers["x-content-type-options"] == "nosniff"


async def test_post_from_unlisted_origin_never_reaches_app() -> None:
    async with serving(echo, origins=frozenset([b"https://mine.test"])) as world:
        client = await world.connect()
        for origin, status in ((b"https://other.test", 403), (b"https://mine.test", 200)):
            client.send(b"POST / HTTP/1.1\r\nhost: a\r\norigin: %b\r\ncontent-length: 1\r\n\r\nx" % origin)
            assert await client.status() == status


async def test_origin_joins_the_vary_line_of_the_application() -> None:
    async def app(_: Any, __: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 304, "headers": [*COMMON, (b"vary", b"accept-encoding")]})
        await send({"type": "http.response.body", "body": b""})

    async with serving(app, origins=frozenset([b"https://mine.test"])) as world:
        client = await world.connect()
        client.send(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        lines = (await client.read_until_closed()).split(b"\r\n")
        assert [line for line in lines if line.startswith(b"vary:")] == [b"vary: accept-encoding, origin"]


async def test_malformed_or_truncated_body_is_reported_as_disconnect() -> None:
    bodies: list[bytes | None] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        bodies.append(await read_all(receive))

    async with serving(app) as world:
        client = await world.connect()
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n")
        await wait_until(lambda: bool(world.server.state.tasks))
        client.send(b"nonsense\r\n")
        assert await client.status() == 400
        await wait_until(lambda: bool(bodies))
        other = await world.connect_and_wait()
        other.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc")
        await wait_until(lambda: bool(world.server.state.tasks))
        other.writer.close()
        await wait_until(lambda: len(bodies) == 2)
        assert bodies == [None, None]


@pytest.mark.parametrize("body", [b"", b"abc"])
@pytest.mark.parametrize(("limit_ms", "is_dropped"), [(60_000, False), (0, True)])
async def test_complete_body_of_disconnected_client_is_dropped_only_after_long_wait(
    body: bytes, limit_ms: int, is_dropped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("durable_streams_cluster.api.future.ABANDONED_AFTER_MS", limit_ms)
    bodies: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await wait_until(lambda: not world.connections)
        bodies.put_nowait(await read_all(receive))
        bodies.put_nowait(await read_all(receive))

    async with serving(app) as world:
        client = await world.connect()
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        client.writer.close()
        assert await bodies.get() == (None if is_dropped else body)
        assert await bodies.get() is None, "the disconnect follows the body"


async def test_request_malformed_in_first_read_never_reaches_app() -> None:
    started_paths: list[str] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        started_paths.append(scope["path"])
        await echo(scope, receive, send)

    async with serving(app) as world:
        client = await world.connect()
        client.send(b"POST /broken HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nnonsense\r\n")
        assert await client.status() == 400
        other = await world.connect()
        assert await other.get() == 200
    assert started_paths == ["/v1/stream/x"]


async def test_garbage_after_request_does_not_affect_its_response() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(GET + b"nonsense\r\n\r\n")
        await wait_until(lambda: world.server.rejected["400"] == 1)
        gate.open.set()
        status, headers, body = await client.response()
        assert (status, headers["connection"], body) == (200, "close", b"done")
        assert await client.read_until_closed() == b""


# --- Application errors.


@pytest.mark.parametrize(
    ("headers", "body", "status_line"),
    [
        ([(b"x", b"a\r\nset-cookie: b")], b"", b"HTTP/1.1 500"),
        ([(b"x", b"a\x00")], b"", b"HTTP/1.1 500"),
        ([(b"transfer-encoding", b"chunked")], b"", b"HTTP/1.1 500"),
        ([(b"content-length", b"5")], b"longer than that", b"HTTP/1.1 500"),
        ([(b"content-length", b"5")], b"less", b"HTTP/1.1 500"),
    ],
)
async def test_invalid_response_becomes_500(
    headers: list[tuple[bytes, bytes]], body: bytes, status_line: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async with serving(app) as world:
        client = await world.connect()
        client.send(GET)
        assert (await client.read_until_closed()).startswith(status_line)
    assert "HTTP request failed" in caplog.text


async def test_failure_mid_body_closes_connection() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"begin", "more_body": True})

    async with serving(app) as world:
        client = await world.connect()
        client.send(GET)
        assert (await client.read_until_closed()).endswith(b"5\r\nbegin\r\n")


async def test_rejects_each_request_for_another_host_before_the_fast_path() -> None:
    class App:
        def begin(self, request: Any) -> bool:
            request.respond(200, [(b"content-length", b"0")], b"")
            return True

        async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
            await echo(scope, receive, send)

    hosts = [b"localhost", b"evil.test", b"evil.test", b"mine.test:8080", b"evil.test", b"localhost"]
    requests = [b"POST / HTTP/1.1\r\nhost: %b\r\ncontent-length: 1\r\n\r\nx" % host for host in hosts]
    expected = [200, 403, 403, 200, 403, 200]
    async with serving(App(), hosts=frozenset([b"mine.test"]), always_checks_host=True) as world:
        client = await world.connect()
        for request, status in zip(requests, expected, strict=True):
            client.send(request)
            assert await client.status() == status
        pipelining = await world.connect()
        pipelining.send(b"".join(requests))
        assert [await pipelining.status() for _ in requests] == expected


async def test_backend_with_unknown_host_keeps_fast_path_on_connection_that_browsers_share() -> None:
    class App:
        def begin(self, request: Any) -> bool:
            request.respond(204, [], b"")
            return True

    backend = b"GET / HTTP/1.1\r\nhost: streams.dev\r\n\r\n"
    browser = b"GET / HTTP/1.1\r\nhost: streams.dev\r\naccept-language: en\r\n\r\n"
    requests = [backend, browser, backend, browser.replace(b"streams.dev", b"localhost"), browser]
    expected = [204, 403, 204, 204, 403]
    async with serving(App(), hosts=frozenset()) as world:
        client = await world.connect()
        for request, status in zip(requests, expected, strict=True):
            client.send(request)
            assert await client.status() == status
        pipelining = await world.connect()
        pipelining.send(b"".join(requests))
        assert [await pipelining.status() for _ in requests] == expected
