"""Tests for TLS listeners: client certificates, handshake limits and certificate rotation."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.net import listener
from durable_streams_cluster.net.pki import create_ca, issue_certificate
from durable_streams_cluster.net.tls import TlsReloader
from tests.support.certificates import YEAR, CertificateAuthority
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
async def serving(certificates: TlsReloader, limits: Limits | None = None) -> AsyncIterator[HttpServer]:
    server = http_server(app, "127.0.0.1", 0, limits or Limits(), tls=certificates)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


def client_context(ca: CertificateAuthority, name: str | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca.ca)
    if name is not None:
        files = ca.files(name)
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


async def test_sends_repeated_large_responses(tmp_path: Path) -> None:
    """Responses larger than the write buffer exercise pausing and resuming of the TLS transport."""
    ca = CertificateAuthority(tmp_path)
    async with serving(TlsReloader(ca.files("node"))) as server:
        body, server_cert = await get(server, client_context(ca), times=5)
        assert (body, server_cert["subject"]) == (b"()", ((("commonName", "node"),),))


async def test_certificates_of_private_ca_pass_strict_verification(tmp_path: Path) -> None:
    now = datetime.now(UTC)
    private_ca = create_ca("private", now, YEAR)
    ca = CertificateAuthority(tmp_path)
    ca.ca.write_bytes(private_ca.certificate)
    files = ca.files("node", pair=issue_certificate(private_ca, "node", ["127.0.0.1"], now, YEAR))
    async with serving(TlsReloader(files)) as server:
        await get(server, client_context(ca))


async def test_intermediate_in_client_ca_does_not_admit_its_sibling(tmp_path: Path) -> None:
    root = CertificateAuthority(tmp_path)
    ours = CertificateAuthority(tmp_path, "ours", parent=root)
    theirs = CertificateAuthority(tmp_path, "theirs", parent=root)

    def present(files: TlsFiles) -> ssl.SSLContext:
        context = client_context(root)
        context.load_cert_chain(files.certificate, files.key)
        return context

    async with serving(TlsReloader(ours.files("node", verify_peers=True))) as server:
        await get(server, present(ours.files("worker")))
        with pytest.raises((OSError, asyncio.IncompleteReadError)):
            await get(server, present(theirs.files("worker")))


async def test_requires_trusted_client_certificate(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    other_ca = CertificateAuthority(tmp_path, "other")
    async with serving(TlsReloader(ca.files("node", verify_peers=True))) as server:
        body, _ = await get(server, client_context(ca, "worker"))
        assert body == b"('worker', 'localhost', '127.0.0.1')"
        untrusted = client_context(ca)
        files = other_ca.files("worker2")
        untrusted.load_cert_chain(files.certificate, files.key)
        for context in (client_context(ca), untrusted, None):
            with pytest.raises((ssl.SSLError, OSError, asyncio.IncompleteReadError)):
                await get(server, context)
        assert server.state.total_requests == 1


async def test_aborts_oldest_handshake_at_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "MAX_HANDSHAKES", 3)
    ca = CertificateAuthority(tmp_path)
    async with serving(TlsReloader(ca.files("node"))) as server, AsyncExitStack() as stack:
        idle_clients = []
        for _ in range(5):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            stack.callback(writer.close)
            idle_clients.append(reader)
        assert [await reader.read() for reader in idle_clients[:2]] == [b"", b""]
        assert (await get(server, client_context(ca)))[0] == b"()"
        assert await idle_clients[2].read() == b""
        assert not any(reader.at_eof() for reader in idle_clients[3:])


async def test_new_connections_use_reloaded_certificate(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca = CertificateAuthority(tmp_path)
    certificates = TlsReloader(ca.files("node"))
    async with serving(certificates) as server:
        (tmp_path / "node.crt").write_bytes(ca.issue("mismatched").certificate)
        for _ in range(2):
            await certificates.reload()
        assert "does not match the private key" in certificates.last_error
        assert len([record for record in caplog.records if record.levelname == "ERROR"]) == 1, (
            "the error is logged once"
        )
        assert (await get(server, client_context(ca)))[1]["subject"] == ((("commonName", "node"),),)
        ca.write("node", ca.issue("new"))
        await certificates.reload()
        assert not certificates.last_error
        assert (await get(server, client_context(ca)))[1]["subject"] == ((("commonName", "new"),),)


async def test_idle_handshake_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An incomplete handshake counts toward the connection limit and has its own timeout."""
    monkeypatch.setattr("durable_streams_cluster.net.listener.HANDSHAKE_TIMEOUT_S", 0.2)
    ca = CertificateAuthority(tmp_path)
    async with serving(TlsReloader(ca.files("node")), Limits(max_connections=2)) as server:
        idle_clients = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(3)]
        for reader, _ in reversed(idle_clients):
            assert await reader.read() == b""
        await get(server, client_context(ca))
        for _, writer in idle_clients:
            writer.close()


def test_rejects_unusable_files(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    good = ca.files("node")
    with pytest.raises(ConfigError, match="nowhere: No such file"):
        TlsReloader(TlsFiles(f"{tmp_path}/nowhere", good.key, None))
    with pytest.raises(ConfigError, match="does not match the private key"):
        TlsReloader(TlsFiles(good.certificate, ca.files("other").key, None))
    with pytest.raises(ConfigError, match="invalid certificate"):
        TlsReloader(TlsFiles(good.certificate, good.key, good.key))


async def test_rejects_expired_client_certificate(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    files = ca.files("node", verify_peers=True)
    async with serving(TlsReloader(files)) as server:
        context = client_context(ca)
        expired = ca.issue("late", lifetime=timedelta(minutes=-1))
        ca.write("late", expired)
        context.load_cert_chain(tmp_path / "late.crt", tmp_path / "late.key")
        with pytest.raises((ssl.SSLError, OSError, asyncio.IncompleteReadError)):
            await get(server, context)
