"""Tests for TLS listeners: client certificates, handshake limits and certificate rotation."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.net import listener
from durable_streams_cluster.net.tls import Certificates
from tests.cluster.auth.factories import looped
from tests.support.certificates import Office
from tests.support.http_stack import http_server

LARGE = b"x" * 3_000_000


async def app(scope: dict[str, Any], _: Any, send: Any) -> None:
    """Respond with the names in the client certificate, followed by a large payload."""
    body = repr(scope["durable-streams.names"]).encode()
    headers = [(b"content-length", b"%d" % (len(body) + len(LARGE))), (b"x-scheme", scope["scheme"].encode())]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body, "more_body": True})
    await send({"type": "http.response.body", "body": LARGE})


@asynccontextmanager
async def serving(certificates: Certificates, limits: Limits | None = None) -> AsyncIterator[HttpServer]:
    server = http_server(app, "127.0.0.1", 0, limits or Limits(), tls=certificates)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


def client(office: Office, name: str | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=office.ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # The default from Python 3.13 on.
    if name is not None:
        files = office.files(name)
        context.load_cert_chain(files.certificate, files.key)
    return context


async def get(server: HttpServer, context: ssl.SSLContext | None, times: int = 1) -> tuple[bytes, Any]:
    """Return the last response body without its large payload, and the server's certificate."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context, limit=2**23)
    try:
        for _ in range(times):
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            assert b"x-scheme: https" in head
            length = int(head.split(b"content-length: ")[1].split(b"\r\n")[0])
            body = await reader.readexactly(length)
        return body.removesuffix(LARGE), writer.get_extra_info("peercert")
    finally:
        writer.close()


@looped
async def test_answers_come_whole_however_often_and_however_large(tmp_path: Path) -> None:
    """Responses larger than the write buffer exercise pausing and resuming of the TLS transport."""
    office = Office(tmp_path)
    async with serving(Certificates(office.files("node"))) as server:
        body, shown = await get(server, client(office), times=5)
        assert (body, shown["subject"]) == (b"()", ((("commonName", "node"),),))


@looped
async def test_a_client_shows_who_it_is_or_does_not_get_in(tmp_path: Path) -> None:
    office, other = Office(tmp_path), Office(tmp_path, "other")
    async with serving(Certificates(office.files("node", asks=True))) as server:
        body, _ = await get(server, client(office, "worker"))
        assert body == b"('worker', 'localhost', '127.0.0.1')"
        stranger = client(office)
        files = other.files("worker2")
        stranger.load_cert_chain(files.certificate, files.key)
        for context in (client(office), stranger, None):
            with pytest.raises((ssl.SSLError, OSError, asyncio.IncompleteReadError)):
                await get(server, context)
        assert server.requests == 1


@looped
async def test_who_says_nothing_makes_room_for_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "MAX_HANDSHAKES", 3)
    office = Office(tmp_path)
    async with serving(Certificates(office.files("node"))) as server, AsyncExitStack() as stack:
        silent = []
        for _ in range(5):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            stack.callback(writer.close)
            silent.append(reader)
        assert [await reader.read() for reader in silent[:2]] == [b"", b""]
        assert (await get(server, client(office)))[0] == b"()"
        assert await silent[2].read() == b""
        assert not any(reader.at_eof() for reader in silent[3:])


@looped
async def test_what_is_replaced_is_shown_to_the_next_one(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    office = Office(tmp_path)
    certificates = Certificates(office.files("node"))
    async with serving(certificates) as server:
        (tmp_path / "node.crt").write_bytes(office.papers("mismatched").certificate)
        for _ in range(2):
            await certificates.look()
        assert "does not match the private key" in certificates.problem
        assert len([each for each in caplog.records if each.levelname == "ERROR"]) == 1, "the error is logged once"
        assert (await get(server, client(office)))[1]["subject"] == ((("commonName", "node"),),)
        office.write("node", office.papers("new"))
        await certificates.look()
        assert not certificates.problem
        assert (await get(server, client(office)))[1]["subject"] == ((("commonName", "new"),),)


@looped
async def test_who_says_nothing_takes_no_place_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An incomplete handshake counts toward the connection limit and has its own timeout."""
    monkeypatch.setattr("durable_streams_cluster.net.listener.HANDSHAKE_TIMEOUT_S", 0.2)
    office = Office(tmp_path)
    async with serving(Certificates(office.files("node")), Limits(max_connections=2)) as server:
        silent = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(3)]
        for reader, _ in reversed(silent):
            assert await reader.read() == b""
        await get(server, client(office))
        for _, writer in silent:
            writer.close()


def test_files_that_cannot_be_used(tmp_path: Path) -> None:
    office = Office(tmp_path)
    good = office.files("node")
    with pytest.raises(ConfigError, match="nowhere: No such file"):
        Certificates(TlsFiles(f"{tmp_path}/nowhere", good.key, None))
    with pytest.raises(ConfigError, match="does not match the private key"):
        Certificates(TlsFiles(good.certificate, office.files("other").key, None))
    with pytest.raises(ConfigError, match="invalid certificate"):
        Certificates(TlsFiles(good.certificate, good.key, good.key))


@looped
async def test_one_that_has_expired_is_not_believed(tmp_path: Path) -> None:
    office = Office(tmp_path)
    files = office.files("node", asks=True)
    async with serving(Certificates(files)) as server:
        context = client(office)
        late = office.papers("late", lasts=timedelta(minutes=-1))
        office.write("late", late)
        context.load_cert_chain(tmp_path / "late.crt", tmp_path / "late.key")
        with pytest.raises((ssl.SSLError, OSError, asyncio.IncompleteReadError)):
            await get(server, context)
