"""The outbound HTTP client against well-behaved and faulty loopback servers."""

import asyncio
import gzip
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from durable_streams_cluster.egress import client
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import HttpUpstreams, Reply, UpstreamError, UpstreamTimeout
from tests.cluster.http_server.harness import run

Server = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
Ask = Callable[[], Awaitable[Reply]]
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"transfer-encoding: chunked\r\n\r\n"


def saying(said: bytes, *, ends: bool = True) -> Server:
    """Return a handler that sends fixed bytes. Unless ``ends`` is true, it then waits for the client to close."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\nbody")
        writer.write(said)
        if not ends:
            await reader.read()

    return serve


@asynccontextmanager
async def asking(server: Server, *, anywhere: bool = True) -> AsyncIterator[Ask]:
    """Start a server that runs a handler and closes the connection. Yield a function that sends it a request."""
    ended: set[asyncio.Event] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        end = asyncio.Event()
        ended.add(end)
        try:
            await server(reader, writer)
            writer.close()
            await writer.wait_closed()
        except ConnectionError:
            pass
        finally:
            end.set()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    upstreams = HttpUpstreams(10)
    target = Target(f"http://localhost:{port}/a%2Fb?c=%20", "localhost", anywhere)
    try:
        yield lambda: upstreams.ask("POST", target, [(b"x-a", b"1"), (b"x-a", b"2")], b"body")
    finally:
        await upstreams.aclose()
        listener.close()
        for end in ended:
            await end.wait()


async def whole(reply: Reply) -> bytes:
    try:
        return b"".join([piece async for piece in reply.pieces()])
    finally:
        reply.close()


@run
async def test_a_request_is_what_was_given_and_no_more() -> None:
    heads: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(2):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            assert await reader.readexactly(4) == b"body"
            writer.write(OK + b"Content-Length: 2\r\nSet-Cookie: a=b\r\nX-B: \xc3\xa4\r\n\r\nok")

    async with asking(serve) as ask:
        for _ in range(2):
            reply = await ask()
            assert (reply.status, b"".join([piece async for piece in reply.pieces()])) == (200, b"ok")
            assert (b"x-b", b"\xc3\xa4") in reply.headers
    lines = heads[0].decode().split("\r\n")
    assert lines[0] == "POST /a%2Fb?c=%20 HTTP/1.1"
    names = sorted(line.partition(":")[0].lower() for line in lines[1:] if line)
    assert names == ["accept-encoding", "content-length", "host", "x-a", "x-a"]
    assert heads[1] == heads[0], "cookies must not be stored"


TEXT = "a\rb\r\nc\n\n: ä\x00€".encode()
BODIES = {
    TEXT: CHUNKED + b"".join(b"1\r\n%c\r\n" % each for each in TEXT) + b"0\r\n\r\n",
    b"x" * 100_000: OK + b"content-length: 100000\r\n\r\n" + b"x" * 100_000,
    b"until the end": OK + b"connection: close\r\n\r\nuntil the end",
    b"": b"HTTP/1.1 204 No Content\r\n\r\n",
    b"packed": OK + b"content-encoding: gzip\r\nconnection: close\r\n\r\n" + gzip.compress(b"packed"),
}


@run
async def test_bodies_come_as_they_are() -> None:
    for body, said in BODIES.items():
        async with asking(saying(said)) as ask:
            assert await whole(await ask()) == body


@run
async def test_what_breaks_off_or_lies_is_no_whole_answer() -> None:
    for said in (
        CHUNKED + b"3\r\nabc\r\n",
        CHUNKED + b"3\r\nabc\r\nzz\r\n",
        OK + b"content-length: 10\r\n\r\nabc",
        OK + b"content-encoding: gzip\r\ncontent-length: 3\r\n\r\nabc",
    ):
        async with asking(saying(said)) as ask:
            with pytest.raises(UpstreamError):
                await whole(await ask())


def test_what_is_no_piece_is_found_whenever_it_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a malformed chunk, aiohttp closed the connection without waking the reader."""
    monkeypatch.setattr(client, "SILENCE_S", 1.0)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(CHUNKED + b"3\r\nabc\r\n")
        await asyncio.sleep(0.2)
        writer.write(b"<html>an error</html>")
        await reader.read()

    @run
    async def test() -> None:
        async with asking(serve) as ask:
            with pytest.raises(UpstreamError):
                await whole(await ask())

    test()


@run
async def test_who_does_not_answer_is_named() -> None:
    for said in (b"", b"nonsense\r\n\r\n", OK + b"x: " + b"y" * 100_000 + b"\r\n\r\n"):
        async with asking(saying(said)) as ask:
            with pytest.raises(UpstreamError, match="request to localhost failed: "):
                await ask()


def test_silence_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "SILENCE_S", 0.1)

    @run
    async def test() -> None:
        for said in (b"", CHUNKED + b"1\r\na\r\n"):
            async with asking(saying(said, ends=False)) as ask:
                with pytest.raises(UpstreamTimeout):
                    await whole(await ask())

    test()


@run
async def test_a_name_that_no_pattern_gives_in_full_leads_to_no_private_address() -> None:
    async with asking(saying(OK + b"\r\n"), anywhere=False) as ask:
        with pytest.raises(UpstreamError, match="not on the public internet"):
            await ask()
