"""The CA files that clients accept, and the reloading of TLS files over HTTP."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

import grpc
import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from grpc_health.v1 import health, health_pb2_grpc

from durable_streams_client import Client, Tls, sync
from durable_streams_client.ai.proxies.read_proxy import ReadProxy
from durable_streams_client.transport.grpc.transport import GrpcTransport
from tests.support import certificates
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import occupy_default_executor

Send = Callable[[], Awaitable[object]]
Connect = Callable[[str, Tls], AbstractAsyncContextManager[Send]]

RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nStream-Next-Offset: 0\r\nConnection: close\r\n\r\n"


@asynccontextmanager
async def serve_https(authority: CertificateAuthority) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve one request per connection. Yield the URL, and the common names of the client certificates so far."""
    files = authority.files("server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    context.load_verify_locations(authority.ca)
    context.verify_mode = ssl.CERT_OPTIONAL
    names: list[str] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if certificate := writer.get_extra_info("peercert"):
            names.append(dict(certificate["subject"][0])["commonName"])
        writer.write(RESPONSE)
        writer.transport.abort()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", names


@asynccontextmanager
async def connect_async(url: str, tls: Tls) -> AsyncIterator[Send]:
    async with Client(url, tls=tls) as client:
        yield client.stream("s").head


@asynccontextmanager
async def connect_blocking(url: str, tls: Tls) -> AsyncIterator[Send]:
    client = sync.Client(url, tls=tls)
    try:
        yield partial(asyncio.to_thread, client.stream("s").head)
    finally:
        await asyncio.to_thread(client.close)


@asynccontextmanager
async def connect_proxy(url: str, tls: Tls) -> AsyncIterator[Send]:
    proxy = ReadProxy(url, allow=lambda _request, _path: True, tls=tls)
    async with aclosing(proxy), httpx.AsyncClient(transport=httpx.ASGITransport(proxy)) as browser:

        async def send() -> None:
            response = await browser.head("http://proxy.test/s")
            response.raise_for_status()

        yield send


each_http_client = pytest.mark.parametrize("connect", [connect_async, connect_blocking, connect_proxy])


def create_client_tls(authority: CertificateAuthority) -> Tls:
    files = authority.files("client")
    return Tls(str(authority.ca), files.certificate, files.key)


@pytest.fixture(params=["intermediate", "no key usage"])
def unusual_authority(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> CertificateAuthority:
    """Return a CA that some Python versions reject by default. Its file has a UTF-8 comment."""
    if request.param == "intermediate":
        authority = CertificateAuthority(tmp_path, parent=CertificateAuthority(tmp_path, "root"))
    else:
        unrelated_extension = x509.SubjectAlternativeName([x509.DNSName("ca.test")])
        monkeypatch.setattr(certificates, "_CA_USAGE", unrelated_extension)
        authority = CertificateAuthority(tmp_path)
    authority.ca.write_bytes("# Zürich\n".encode() + authority.ca.read_bytes())
    return authority


@each_http_client
async def test_http_accepts_unusual_ca(unusual_authority: CertificateAuthority, connect: Connect) -> None:
    async with serve_https(unusual_authority) as (url, _), connect(url, Tls(str(unusual_authority.ca))) as send:
        await send()


async def test_grpc_accepts_unusual_ca(unusual_authority: CertificateAuthority) -> None:
    pair = unusual_authority.issue("server")
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(pair.key, pair.certificate)]))
    await server.start()
    try:
        async with aclosing(GrpcTransport([f"127.0.0.1:{port}"], tls=Tls(str(unusual_authority.ca)))) as transport:
            await transport.check_connection(timeout_s=30)
    finally:
        await server.stop(None)


async def test_intermediate_ca_does_not_trust_its_sibling(tmp_path: Path) -> None:
    root = CertificateAuthority(tmp_path, "root")
    trusted = CertificateAuthority(tmp_path, "trusted", parent=root)
    sibling = CertificateAuthority(tmp_path, "sibling", parent=root)
    async with serve_https(sibling) as (url, _), httpx.AsyncClient(verify=Tls(str(trusted.ca)).for_http()) as client:
        with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            await client.head(url)


def test_system_cas_keep_default_verification() -> None:
    assert Tls().for_http().verify_flags == ssl.create_default_context().verify_flags


@each_http_client
async def test_presents_renewed_certificate_once_its_key_matches(tmp_path: Path, connect: Connect) -> None:
    authority = CertificateAuthority(tmp_path)
    renewed = authority.issue("renewed")
    async with serve_https(authority) as (url, names), connect(url, create_client_tls(authority)) as send:
        await send()
        (tmp_path / "client.crt").write_bytes(renewed.certificate)
        await send()
        (tmp_path / "client.key").unlink()
        await send()
        (tmp_path / "client.key").write_bytes(renewed.key)
        await asyncio.gather(send(), send())
    assert names == ["client", "client", "client", "renewed", "renewed"]


async def test_renewal_can_change_key_type(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    async with serve_https(authority) as (url, names), connect_async(url, create_client_tls(authority)) as send:
        authority.write("client", authority.issue("rsa", key=rsa.generate_private_key(65537, 2048)))
        await send()
        authority.write("client", authority.issue("ecdsa", key=ec.generate_private_key(ec.SECP256R1())))
        await send()
    assert names == ["rsa", "ecdsa"]


async def test_trusts_added_ca_while_key_is_invalid(tmp_path: Path) -> None:
    old = CertificateAuthority(tmp_path, "old")
    new = CertificateAuthority(tmp_path, "new")
    files = new.files("client")
    tls = Tls(str(old.ca), files.certificate, files.key)
    async with serve_https(new) as (url, names), connect_async(url, tls) as send:
        old.ca.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
        Path(files.key).write_bytes(b"")
        await send()
    assert names == ["client"]


async def test_reloads_while_default_executor_is_busy(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    async with serve_https(authority) as (url, names), connect_async(url, create_client_tls(authority)) as send:
        authority.write("client", authority.issue("renewed"))
        with occupy_default_executor():
            await send()
    assert names == ["renewed"]
