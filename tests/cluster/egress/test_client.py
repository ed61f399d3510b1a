"""The outbound HTTP client against well-behaved and faulty loopback servers."""

import asyncio
import gzip
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from durable_streams_cluster.egress import client
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import HttpUpstreamClient, UpstreamResponse
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
SendRequest = Callable[[], Awaitable[UpstreamResponse]]
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"transfer-encoding: chunked\r\n\r\n"


def respond_with(raw_response: bytes, *, closes: bool = True) -> Handler:
    """Return a handler that sends fixed bytes. Unless ``closes`` is true, it then waits for the client to close."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\nbody")
        writer.write(raw_response)
        if not closes:
            await reader.read()

    return serve


@asynccontextmanager
async def serving(handler: Handler, *, allow_private: bool = True) -> AsyncIterator[SendRequest]:
    """Start a server that runs a handler and closes the connection. Yield a function that sends it a request."""
    done_events: set[asyncio.Event] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        done = asyncio.Event()
        done_events.add(done)
        try:
            await handler(reader, writer)
            writer.close()
            await writer.wait_closed()
        except ConnectionError:
            pass
        finally:
            done.set()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    upstream_client = HttpUpstreamClient(10)
    target = Target(f"http://localhost:{port}/a%2Fb?c=%20", "localhost", allow_private)
    try:
        yield lambda: upstream_client.request("POST", target, [(b"x-a", b"1"), (b"x-a", b"2")], b"body")
    finally:
        await upstream_client.aclose()
        listener.close()
        for done in done_events:
            await done.wait()


async def read_body(response: UpstreamResponse) -> bytes:
    try:
        return b"".join([chunk async for chunk in response.iter_chunks()])
    finally:
        response.close()


async def test_sends_no_extra_headers_or_cookies() -> None:
    heads: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(2):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            assert await reader.readexactly(4) == b"body"
            writer.write(OK + b"Content-Length: 2\r\nSet-Cookie: a=b\r\nX-B: \xc3\xa4\r\n\r\nok")

    async with serving(serve) as send_request:
        for _ in range(2):
            response = await send_request()
            assert (response.status, b"".join([chunk async for chunk in response.iter_chunks()])) == (200, b"ok")
            assert (b"x-b", b"\xc3\xa4") in response.headers
    lines = heads[0].decode().split("\r\n")
    assert lines[0] == "POST /a%2Fb?c=%20 HTTP/1.1"
    names = sorted(line.partition(":")[0].lower() for line in lines[1:] if line)
    assert names == ["accept-encoding", "content-length", "host", "user-agent", "x-a", "x-a"]
    assert heads[1] == heads[0], "cookies must not be stored"


TEXT = "a\rb\r\nc\n\n: ä\x00€".encode()
BODIES = {
    TEXT: CHUNKED + b"".join(b"1\r\n%c\r\n" % byte for byte in TEXT) + b"0\r\n\r\n",
    b"x" * 100_000: OK + b"content-length: 100000\r\n\r\n" + b"x" * 100_000,
    b"until the end": OK + b"connection: close\r\n\r\nuntil the end",
    b"": b"HTTP/1.1 204 No Content\r\n\r\n",
    b"packed": OK + b"content-encoding: gzip\r\nconnection: close\r\n\r\n" + gzip.compress(b"packed"),
}


async def test_decodes_all_body_framings() -> None:
    for body, raw_response in BODIES.items():
        async with serving(respond_with(raw_response)) as send_request:
            assert await read_body(await send_request()) == body


async def test_raises_for_truncated_or_malformed_body() -> None:
    for raw_response in (
        CHUNKED + b"3\r\nabc\r\n",
        CHUNKED + b"3\r\nabc\r\nzz\r\n",
        OK + b"content-length: 10\r\n\r\nabc",
        OK + b"content-encoding: gzip\r\ncontent-length: 3\r\n\r\nabc",
    ):
        async with serving(respond_with(raw_response)) as send_request:
            with pytest.raises(UpstreamError):
                await read_body(await send_request())


async def test_reports_content_encoding_only_if_body_is_still_encoded() -> None:
    for coding, sent, body in (
        (b"gzip", gzip.compress(b"x"), b"x"),
        (b"br", b"\x0b\x00\x80x\x03", b"x"),
        (b"compress", b"opaque", b"opaque"),
        (b"gzip, gzip", b"opaque", b"opaque"),
    ):
        headers = [(b"content-encoding", coding), (b"content-length", b"%d" % len(sent))]
        head = OK + b"".join(b"%b: %b\r\n" % header for header in headers)
        async with serving(respond_with(head + b"\r\n" + sent)) as send_request:
            response = await send_request()
            assert (response.headers, await read_body(response)) == (headers if body == sent else [], body)


async def test_accepts_long_and_numerous_headers() -> None:
    for lines in ([b"x-a: " + b"x" * 20_000], [b"x-%d: a" % number for number in range(400)]):
        async with serving(respond_with(OK + b"\r\n".join(lines) + b"\r\n\r\nok")) as send_request:
            response = await send_request()
            assert (len(response.headers), await read_body(response)) == (len(lines), b"ok")


async def test_decompresses_bomb_in_bounded_chunks() -> None:
    bomb = gzip.compress(bytes(16 << 20))
    async with serving(respond_with(OK + b"content-encoding: gzip\r\n\r\n" + bomb)) as send_request:
        sizes = [len(chunk) async for chunk in (await send_request()).iter_chunks()]
    assert sum(sizes) == 16 << 20
    assert max(sizes) <= 1 << 20


async def test_rejects_response_that_cannot_be_relayed() -> None:
    for head, reason in (
        (OK + b"transfer-encoding: gzip, chunked\r\n", "unsupported coding"),
        (OK + b"content-encoding: a\r\ncontent-encoding: b\r\n", "unsupported coding"),
        (OK + b"x-a: %b\r\n" % (b"x" * 7000) * 5, "bytes of headers"),
        (b"HTTP/1.1 999 Denied\r\n", "unsupported status 999"),
    ):
        async with serving(respond_with(head + b"\r\n1\r\nx\r\n0\r\n\r\n")) as send_request:
            with pytest.raises(UpstreamError, match=reason):
                await send_request()


async def test_raises_for_late_malformed_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a malformed chunk, aiohttp closed the connection without waking the reader."""
    monkeypatch.setattr(client, "READ_TIMEOUT_S", 1.0)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(CHUNKED + b"3\r\nabc\r\n")
        await asyncio.sleep(0.2)
        writer.write(b"<html>an error</html>")
        await reader.read()

    async with serving(serve) as send_request:
        with pytest.raises(UpstreamError):
            await read_body(await send_request())


async def test_invalid_response_error_names_host() -> None:
    for raw_response in (b"", b"nonsense\r\n\r\n", OK + b"x: " + b"y" * 100_000 + b"\r\n\r\n"):
        async with serving(respond_with(raw_response)) as send_request:
            with pytest.raises(UpstreamError, match="request to localhost failed: "):
                await send_request()


async def test_times_out_on_idle_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "READ_TIMEOUT_S", 0.1)
    for raw_response in (b"", CHUNKED + b"1\r\na\r\n"):
        async with serving(respond_with(raw_response, closes=False)) as send_request:
            with pytest.raises(UpstreamTimeout):
                await read_body(await send_request())


async def test_wildcard_host_cannot_resolve_to_private_address() -> None:
    async with serving(respond_with(OK + b"\r\n"), allow_private=False) as send_request:
        with pytest.raises(UpstreamError, match="not on the public internet"):
            await send_request()
