"""Tests for mutual TLS between peers: a node needs a certificate from a trusted CA, with a name in common."""

import asyncio
import logging
import ssl
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from cryptography import x509

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.routing.peer_link import LinkHello, PeerLinkAcceptor, PeerLinkDialer
from durable_streams_cluster.transport.connection import HELLO, LINK_HELLO, PING, STATUS_REQUEST, encode_frame
from durable_streams_cluster.transport.handshake import Hello, PeerIdentity, encode_hello
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import Node, connected, started
from tests.support.certificates import CertificateAuthority
from tests.support.server_process import LOOPBACK, wait_until_async

on_uvloop = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

both_loops = pytest.mark.parametrize(
    "loop_name", [pytest.param(name, marks=pytest.mark.loop(name, timeout_s=40)) for name in ("asyncio", "uvloop")]
)
N1 = NodeId("n1")
N2 = NodeId("n2")
FIRST_FRAMES = {
    "handshake": encode_frame(HELLO, encode_hello(Hello(PeerIdentity("c1", N2, 1), N1, Lane.RAFT))),
    "link": encode_frame(LINK_HELLO, encode_hello(LinkHello(0, "d1"))),
    "RPC": encode_frame(STATUS_REQUEST),
}


def load_certificates(authority: CertificateAuthority, name: str, ca: Path | None = None) -> TlsReloader:
    """Return a node's certificates, which share one DNS name with those of the other nodes."""
    pair = authority.issue(name, alt_names=[x509.DNSName("streams.example")])
    return TlsReloader(replace(authority.files(name, pair=pair), ca=str(ca or authority.ca)))


async def send_with_tls_handshake(address: Address, certificates: TlsReloader, frame: bytes) -> bytes:
    """Send a frame in one segment with the end of the TLS handshake, and return the start of the response."""
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    tls = certificates.client_context.wrap_bio(incoming, outgoing)
    reader, writer = await asyncio.open_connection(address.host, address.port)
    try:
        while True:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                break
            writer.write(outgoing.read())
            incoming.write(await reader.read(65536))
        tls.write(frame)
        writer.write(outgoing.read())
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                incoming.write(data)
                with suppress(ssl.SSLWantReadError):
                    return tls.read()
        return b""
    finally:
        writer.close()


@both_loops
@pytest.mark.parametrize("kind", FIRST_FRAMES)
async def test_listener_handles_no_frame_of_stranger(tmp_path: Path, kind: str, loop_name: str) -> None:
    authority = CertificateAuthority(tmp_path)
    handlers = Mock(accept=Mock(return_value=None), get_status=Mock(side_effect=ValueError))
    node = Node("n1", accept=handlers.accept, rpc_handler=handlers, certificates=load_certificates(authority, "n1"))
    node.transport.accept_links(PeerLinkAcceptor(0, lambda: "d1", handlers.on_link))
    async with started(node):
        stranger = TlsReloader(authority.files("shop", verify_peers=True))
        assert not await send_with_tls_handshake(node.address, stranger, FIRST_FRAMES[kind])
        assert not handlers.mock_calls
        assert await send_with_tls_handshake(node.address, load_certificates(authority, "n2"), FIRST_FRAMES[kind])
        assert handlers.mock_calls


@both_loops
@pytest.mark.parametrize("kind", FIRST_FRAMES)
async def test_dialer_sends_no_frame_to_stranger(tmp_path: Path, kind: str, loop_name: str) -> None:
    authority = CertificateAuthority(tmp_path)
    certificates = load_certificates(authority, "n1")
    context = TlsReloader(authority.files("shop")).server_context
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # The listener finishes first, so its ping can arrive early.
    received = bytearray()
    closed = asyncio.Event()

    class Stranger(asyncio.Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            transport.write(encode_frame(PING))

        def data_received(self, data: bytes) -> None:
            received.extend(data)

        def connection_lost(self, exc: Exception | None) -> None:
            closed.set()

    async with await asyncio.get_running_loop().create_server(Stranger, LOOPBACK, 0, ssl=context) as server:
        address = Address(*server.sockets[0].getsockname())
        if kind == "handshake":
            node = Node("n1", certificates=certificates)
            node.backoff_expires = False
            async with started(node):
                node.transport.set_members({N2: address})
                await node.until(lambda: len(node.backoffs) == len(Lane))
                assert all("share no name" in node.error("n2", lane) for lane in Lane)
        elif kind == "link":
            with pytest.raises(ConnectionError, match="share no name"):
                await PeerLinkDialer(0, lambda: "d1", PeerLimits(), certificates)(str(address))
        else:
            with pytest.raises(ConnectionError, match="share no name"):
                await PeerRpcClient(PeerLimits(), certificates).get_status(str(address), "c1")
        await closed.wait()
    assert not received


@on_uvloop
async def test_each_end_logs_names_of_both_certificates_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = CertificateAuthority(tmp_path)
    listener = Node("n1", certificates=load_certificates(authority, "n1"))
    dialer = Node("n2", "n1", certificates=TlsReloader(authority.files("shop", verify_peers=True)))
    async with started(listener, dialer):
        await dialer.until(lambda: all("share no name" in dialer.error("n1", lane) for lane in Lane))
        await dialer.until(lambda: len(dialer.backoffs) >= 3 * len(Lane))
        await wait_until_async(lambda: "rejected peer handshake" in caplog.messages)
        # The dialer logs other causes while the listener starts or stops.
        warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert Counter(record.getMessage() for record in warnings) == {
        "rejected peer handshake": 1,
        "peer connection failed; retrying": len(Lane),
    }
    for record in warnings:
        assert "['shop']" in vars(record)["fields"]["error"]
        assert "['n1', 'streams.example']" in vars(record)["fields"]["error"]


@on_uvloop
async def test_rejects_unreadable_certificate(tmp_path: Path) -> None:
    certificates = load_certificates(CertificateAuthority(tmp_path), "n1")
    async with started(node := Node("n1", certificates=certificates)):
        with patch.object(x509, "load_der_x509_certificate", side_effect=x509.InvalidVersion("version 9", 9)):
            assert not await send_with_tls_handshake(node.address, certificates, FIRST_FRAMES["handshake"])
            with pytest.raises(ConnectionError, match="invalid certificate: version 9"):
                await PeerRpcClient(PeerLimits(), certificates).get_status(str(node.address), "c1")


@on_uvloop
@pytest.mark.parametrize("trusts_root", [True, False], ids=["root", "intermediates"])
async def test_connects_nodes_of_different_intermediates(tmp_path: Path, *, trusts_root: bool) -> None:
    root = CertificateAuthority(tmp_path)
    old = CertificateAuthority(tmp_path, "old", parent=root)
    new = CertificateAuthority(tmp_path, "new", parent=root)
    trusted = [root] if trusts_root else [old, new]
    bundle = tmp_path / "bundle.crt"
    bundle.write_bytes(b"".join("# Zürich\n".encode() + authority.ca.read_bytes() for authority in trusted))
    one = Node("n1", "n2", certificates=load_certificates(old, "n1", bundle))
    two = Node("n2", "n1", certificates=load_certificates(new, "n2", bundle))
    async with connected(one, two):
        assert not one.transport.outages()


@on_uvloop
async def test_delivers_small_and_large_payloads_over_tls(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    one = Node("n1", "n2", certificates=load_certificates(authority, "n1"))
    two = Node("n2", "n1", certificates=load_certificates(authority, "n2"))
    async with connected(one, two):
        payloads = [b"%d" % number for number in range(500)]
        for number, payload in enumerate(payloads):
            assert one.send(two, payload)
            if not number % 100:
                assert one.send(two, payload + b"-" * 1_000_000, Lane.BULK)
                await asyncio.sleep(0)
        await two.until(lambda: len(two.received[one.id]) == 505)
        assert [item for item in two.received[one.id] if len(item) < 10] == payloads


@on_uvloop
@pytest.mark.parametrize("certificate", ["other CA", "none"])
async def test_rejects_peer_without_trusted_certificate(tmp_path: Path, certificate: str) -> None:
    authority = CertificateAuthority(tmp_path)
    other = CertificateAuthority(tmp_path, "other")
    one = Node("n1", "n2", certificates=load_certificates(authority, "n1"))
    certificates = load_certificates(other, "n2") if certificate != "none" else None
    two = Node("n2", "n1", certificates=certificates)
    async with started(one, two):
        await one.until(lambda: len(one.backoffs) > 4)
        await two.until(lambda: len(two.backoffs) > 4)
        assert not one.connected
        assert not two.connected
        with pytest.raises(ConnectionError):
            await PeerRpcClient(PeerLimits(), certificates).exchange_bootstrap_info(
                str(one.address), BootstrapInfo(NodeId("n2"), 2, "c1")
            )
