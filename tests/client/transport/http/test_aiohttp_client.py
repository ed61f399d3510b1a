"""The HTTP transport on real sockets: the outcome of each failure, the bytes of a request, and proxies."""

import asyncio
import base64
import contextlib
import gzip
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import aiohttp
import pytest

from durable_streams_client import Client, DurableStreamError, OutcomeUnknownError, Tls, UnavailableError
from durable_streams_client.transport.http import bodies
from durable_streams_client.transport.http.aiohttp_client import AiohttpClient
from durable_streams_client.transport.http.exchange import ExchangeError, Request, StreamedResponse
from durable_streams_client.transport.http.redirects import RedirectingClient
from durable_streams_common.user_agent import USER_AGENT
from tests.client.transport.http.socket_server import (
    CLOSE,
    RESET,
    SILENCE,
    STORED,
    UNFINISHED,
    Server,
    connect,
    fetch,
    server_context,
    serving,
)
from tests.cluster.http_server.harness import wait_until
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)


# ------------------------------------------------------------------------------------------------------------- outcomes


async def test_write_has_no_effect_if_connection_is_refused() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        async with Client(f"http://127.0.0.1:{unused.getsockname()[1]}") as client:
            with pytest.raises(UnavailableError, match="cannot connect"):
                await client.stream("s").delete(timeout_s=0.1)


async def test_write_has_no_effect_if_certificate_is_not_trusted(tmp_path: Path) -> None:
    async with serving(tls=server_context(CertificateAuthority(tmp_path))) as server, connect() as client:
        with pytest.raises(ExchangeError, match="CERTIFICATE_VERIFY_FAILED") as raised:
            await fetch(client, server.url, "DELETE")
    assert not raised.value.was_sent


async def test_write_has_no_effect_if_no_connection_becomes_free() -> None:
    async with serving(UNFINISHED) as server, connect(1) as client:
        async with contextlib.aclosing(await client.send(Request("GET", server.url, [], b"", 50))):
            with pytest.raises(ExchangeError, match="timed out") as raised:
                await fetch(client, server.url, "DELETE", wait_s=0.01)
        assert not raised.value.was_sent
        await fetch(client, server.url)
    assert len(server.heads) == 2


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_unfinished_handshake_has_no_effect_and_closes_its_socket(is_cancelled: bool) -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with connect() as client:
            request = asyncio.create_task(fetch(client, f"https://127.0.0.1:{listener.getsockname()[1]}", "PUT"))
            connection, _ = await loop.sock_accept(listener)
            with connection:
                assert await loop.sock_recv(connection, 1)  # The handshake has started.
                if is_cancelled:
                    request.cancel()
                else:
                    connection.shutdown(socket.SHUT_WR)
                await asyncio.wait([request])
                while await loop.sock_recv(connection, 4096):
                    pass
    if not is_cancelled:
        error = request.exception()
        assert isinstance(error, ExchangeError)
        assert not error.was_sent


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "PUT", "DELETE", "POST", "PATCH"])
async def test_request_on_reused_connection_is_not_repeated(method: str) -> None:
    async with serving(STORED, CLOSE) as server, connect() as client:
        await fetch(client, server.url)
        with pytest.raises(ExchangeError) as raised:
            await fetch(client, server.url, method)
    assert raised.value.was_sent
    assert len(server.heads) == 2


@pytest.mark.parametrize("response", [CLOSE, RESET, SILENCE, UNFINISHED, b"nonsense\r\n\r\n"])
async def test_write_without_complete_response_has_unknown_outcome(response: bytes | None) -> None:
    async with serving(STORED, response) as server, Client(server.url) as client:
        await client.stream("s").delete()
        with pytest.raises(OutcomeUnknownError):
            await client.stream("s").delete(timeout_s=0.3)
    assert len(server.heads) == 2


async def test_skips_idle_connection_whose_end_the_loop_has_not_seen() -> None:
    async with serving() as server, connect() as client:
        await fetch(client, server.url)
        server.writers[0].get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        await fetch(client, server.url, "POST", b"x")
    assert len(server.writers) == 2


async def test_stalled_upload_times_out_and_is_not_continued() -> None:
    loop = asyncio.get_running_loop()
    body = bytes(32 * 1024 * 1024)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with connect() as client:
            with pytest.raises(ExchangeError, match="timed out") as raised:
                await fetch(client, f"http://127.0.0.1:{listener.getsockname()[1]}", "POST", body, wait_s=0.5)
            assert raised.value.was_sent
            connection, _ = await loop.sock_accept(listener)
            received_bytes = 0
            with connection:
                while chunk := await loop.sock_recv(connection, len(body)):
                    received_bytes += len(chunk)
    assert received_bytes < len(body)


async def test_cancelled_request_gives_up_its_connection() -> None:
    async with serving(SILENCE) as server, connect(1) as client:
        request = asyncio.create_task(fetch(client, server.url))
        await wait_until(lambda: len(server.heads) == 1)
        request.cancel()
        await fetch(client, server.url)
    assert len(server.writers) == 2


async def test_does_not_follow_redirect() -> None:
    redirect = b"HTTP/1.1 307 Moved\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n"
    async with serving(redirect) as server, Client(server.url) as client:
        with pytest.raises(DurableStreamError, match="redirects to '/other'"):
            await client.stream("s").delete()


@pytest.mark.parametrize("status", [b"502 Bad Gateway", b"307 Moved"])
@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST", "PATCH"])
async def test_write_is_sent_once_after_error_or_redirect(method, status):
    response = b"HTTP/1.1 %b\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n" % status
    async with serving(STORED, response) as server, connect() as client:
        await fetch(client, server.url)
        await fetch(client, server.url, method, b"x")
    assert len(server.heads) == 2


async def test_follows_redirect_with_its_bytes():
    redirect = b"HTTP/1.1 307 Moved\r\nlocation: /\xe9/\xc3\xa9\r\ncontent-length: 0\r\n\r\n"
    async with serving(redirect) as server, connect() as client:
        response = await RedirectingClient(client).send(Request("GET", server.url, [], b"", 50))
        await response.aclose()
    assert server.heads[1].startswith(b"GET /%E9/%C3%A9 ")


async def test_rejects_redirect_without_host() -> None:
    redirect = b"HTTP/1.1 307 Moved\r\nlocation: https:other\r\ncontent-length: 0\r\n\r\n"
    async with serving(redirect) as server, connect() as client:
        with pytest.raises(ExchangeError, match="invalid URL 'https:other'"):
            await RedirectingClient(client).send(Request("GET", server.url, [], b"", 50))


# ---------------------------------------------------------------------------------------------- requests and responses


@pytest.mark.parametrize(("base_path", "path"), [("/.", b"/s"), ("/a/./b/../c/", b"/a/c/s")])
async def test_resolves_dot_segments_of_base_url(base_path: str, path: bytes) -> None:
    """``migrate`` names the root of a server as ``/.``."""
    async with serving() as server, Client(server.url + base_path) as client:
        await client.stream("s").delete()
    assert server.heads[0].startswith(b"DELETE %b HTTP/1.1" % path)


async def test_sends_url_unchanged() -> None:
    async with serving() as server, connect() as client:
        await fetch(client, f"{server.url}/a%2Fb/%2E%2E/%7e%41:@//c./é d?e=%2F+%26")
    assert server.heads[0].startswith(b"GET /a%2Fb/%2E%2E/%7e%41:@//c./%C3%A9%20d?e=%2F+%26 HTTP/1.1\r\n")


@pytest.mark.parametrize(("method", "body"), [("GET", b""), ("PUT", b""), ("POST", b"x")])
async def test_sends_header_bytes_unchanged_and_adds_no_content_type(method: str, body: bytes) -> None:
    async with serving() as server, connect() as client:
        response = await client.send(Request(method, server.url, [(b"producer-id", b"\xe9\xc3\xa9\xff")], body, 50))
        await response.aclose()
    assert b"\r\nproducer-id: \xe9\xc3\xa9\xff\r\n" in server.heads[0]
    assert f"user-agent: {USER_AGENT}\r\n".encode() in server.heads[0]
    assert b"content-type" not in server.heads[0].lower()


async def test_accepts_large_repeated_and_non_ascii_headers() -> None:
    head = b"HTTP/1.1 204 OK\r\nLarge: %b\r\na: \xe9\r\nA: \xc3\xa9\r\n\r\n" % (b"x" * 90_000)
    async with serving(head) as server, connect() as client:
        response = await client.send(Request("GET", server.url, [], b"", 50))
        await response.aclose()
    assert response.headers == {"large": "x" * 90_000, "a": "\udce9, é"}


@pytest.mark.parametrize("coding", [b"identity", b"gzip, chunked"])
async def test_rejects_transfer_coding_other_than_chunked(coding: bytes) -> None:
    response = b"HTTP/1.1 200 OK\r\ntransfer-encoding: %b\r\n\r\n1\r\nx\r\n0\r\n\r\n" % coding
    async with serving(response) as server, connect() as client:
        with pytest.raises(ExchangeError, match="unsupported Transfer-Encoding"):
            await client.send(Request("GET", server.url, [], b"", 50))


@pytest.mark.parametrize("cookie", [b"node=a/b+c==", b'node="a b"'])
async def test_returns_cookie_unchanged(cookie: bytes) -> None:
    async with serving(b"HTTP/1.1 204 OK\r\nset-cookie: %b; Path=/\r\n\r\n" % cookie) as server, connect() as client:
        await fetch(client, server.url)
        await fetch(client, server.url)
    assert b"\r\nCookie: %b\r\n" % cookie in server.heads[1]


@pytest.mark.parametrize("value", ["Łódź".encode(), "é".encode(), b"\xe9", b'"a\\012b"', b"a\tb"])
@pytest.mark.parametrize("body", [b"", b"x"])
async def test_cookie_is_sent_unchanged_or_omitted(value, body):
    response = b"HTTP/1.1 204 OK\r\nset-cookie: city=%b\r\nset-cookie: node=1\r\n\r\n" % value
    async with serving(response) as server, connect() as client:
        await fetch(client, server.url)
        await fetch(client, server.url, "POST", body, wait_s=5)
    cookies = server.heads[1].partition(b"Cookie: ")[2].partition(b"\r")[0].split(b"; ")
    assert set(cookies) - {b"city=" + value} == {b"node=1"}


async def test_returns_body_that_recorder_has_read(monkeypatch):
    send = aiohttp.ClientSession._request

    async def record(*args, **options):
        response = await send(*args, **options)
        await response.read()
        return response

    monkeypatch.setattr(aiohttp.ClientSession, "_request", record)
    async with serving(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello") as server, connect() as client:
        assert await fetch(client, server.url) == b"hello"
        assert await fetch(client, server.url) == b""


async def test_stored_cookie_does_not_replace_that_of_caller() -> None:
    async with (
        serving(b"HTTP/1.1 204 OK\r\nset-cookie: session=old; Path=/\r\n\r\n") as server,
        Client(server.url, headers={"cookie": "session=new"}) as client,
    ):
        await client.stream("s").delete()
        await client.stream("s").delete()
    assert b"\r\ncookie: session=new\r\n" in server.heads[1].lower()


async def test_credentials_in_url_replace_token() -> None:
    async with serving() as server, Client(server.url.replace("//", "//me:p%40ss@"), token="token") as client:
        await client.stream("s").delete()
    assert b"authorization: Basic %b\r\n" % base64.b64encode(b"me:p@ss") in server.heads[0]


@pytest.mark.parametrize(("coding", "compress"), [("gzip", gzip.compress), ("zstd", bodies.zstd.compress)])
async def test_decompresses_in_bounded_steps(coding: str, compress: Callable[[bytes], bytes]) -> None:
    data = bytes(3 * bodies.MAX_CHUNK_BYTES)
    compressed = compress(data)

    async def decode(*chunks: bytes) -> list[bytes]:
        headers = {"content-encoding": coding}
        response = StreamedResponse(200, headers, bodies.iterate(list(chunks)), lambda: asyncio.sleep(0))
        return [chunk async for chunk in bodies.iter_decoded(response)]

    chunks = await decode(compressed + compressed[:9], compressed[9:])
    assert b"".join(chunks) == data * 2
    assert max(map(len, chunks)) <= bodies.MAX_CHUNK_BYTES
    with pytest.raises(ExchangeError, match="incomplete"):
        await decode(compressed[:-1])


async def test_long_response_has_neither_total_timeout_nor_line_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    now_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now_s)
    line = b"x" * 200_000
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with connect() as client:
            request = Request("GET", f"http://127.0.0.1:{listener.getsockname()[1]}", [], b"", 10)
            sending = asyncio.create_task(client.send(request))
            connection, _ = await loop.sock_accept(listener)
            with connection:
                await loop.sock_recv(connection, 4096)
                await loop.sock_sendall(connection, b"HTTP/1.1 200 OK\r\n\r\n")
                async with contextlib.aclosing(await sending) as response:
                    for _ in range(5):
                        now_s += 9
                        await loop.sock_sendall(connection, line)
                        received = b""
                        while received != line:
                            received += await anext(response.chunks)
                    now_s += 11
                    with pytest.raises(ExchangeError, match="timed out"):
                        await anext(response.chunks)


@pytest.mark.integration
async def test_first_request_imports_nothing() -> None:
    """A fork during an import in another thread would deadlock the child."""
    script = """
import asyncio, sys
from durable_streams_client import Client
async def main():
    async with Client(sys.argv[1]) as client:
        before = set(sys.modules)
        await client.stream("s", content_type="a/b").append("x")
        assert set(sys.modules) == before, set(sys.modules) - before
asyncio.run(main())
"""
    async with serving() as server:
        command = [sys.executable, "-c", script, server.url.replace("127.0.0.1", "localhost")]
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=50)


# ------------------------------------------------------------------------------------------------------ proxies and CAs


@pytest.mark.parametrize("variable", ["HTTP_PROXY", "all_proxy"])
async def test_uses_proxy_without_thread_or_netrc(
    variable: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "netrc").write_text("default login me password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    threads = set(threading.enumerate())
    async with serving() as proxy, serving() as server:
        monkeypatch.setenv(variable, proxy.url.replace("http://", "usér:p%C5%81%40@"))
        async with Client(server.url) as client:
            await client.stream("a b").delete()
            await client.stream("a b").delete()
    assert len(proxy.heads) == 2
    for head in proxy.heads:
        assert head.startswith(f"DELETE {server.url}/v1/stream/a%20b ".encode())
        assert b"proxy-authorization: Basic %b" % base64.b64encode("usér:pŁ@".encode()) in head
        assert b"\nauthorization" not in head.lower()
    assert set(threading.enumerate()) <= threads


async def test_tunnels_tls_through_proxy(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    server = Server()
    tunnels: list[bytes] = []

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tunnels.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(server_context(authority))
        await server.serve(reader, writer)

    async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("HTTPS_PROXY", f"me:Łódź@{address}")
        async with Client(f"https://{address}", token="secret", tls=Tls(str(authority.ca))) as client:
            await client.stream("s").delete()
        await wait_until(lambda: server.closed_count == 1)
    assert tunnels[0].startswith(f"CONNECT {address} ".encode())
    assert b"secret" not in tunnels[0]
    assert b"secret" in server.heads[0]
    assert b"proxy-authorization: Basic %b" % base64.b64encode("me:Łódź".encode()) in tunnels[0]
    assert b"proxy-authorization" not in server.heads[0].lower()


async def test_verifies_certificate_after_gevent_replaces_the_context_class(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    context = ssl.create_default_context()
    async with serving(tls=server_context(CertificateAuthority(tmp_path))) as server:
        monkeypatch.setattr(ssl, "SSLContext", type("SSLContext", (ssl.SSLContext,), {}))
        async with contextlib.aclosing(AiohttpClient(lambda: context, None)) as client:
            with pytest.raises(ExchangeError, match="CERTIFICATE_VERIFY_FAILED"):
                await fetch(client, server.url)
