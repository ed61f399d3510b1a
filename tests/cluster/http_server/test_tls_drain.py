"""Tests for large responses over TLS, whose unsent bytes the transport does not report."""

import asyncio
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.net.tls import TlsReloader
from tests.cluster.http_server.harness import GET, echo, serving, wait_until
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

BODY = bytes(8 * MIB)


async def large_response(scope: Any, receive: Any, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(BODY))]})
    await send({"type": "http.response.body", "body": BODY})


def trusting_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@pytest.mark.parametrize("is_reading", [True, False], ids=["slow", "stalled"])
async def test_closing_connection_stays_open_only_while_client_reads(is_reading: bool, tmp_path: Path) -> None:
    """Regression: the connection was aborted two seconds after the response was written, which truncated it."""
    context = trusting_context()
    tls = TlsReloader(CertificateAuthority(tmp_path).files("node"))
    async with serving(large_response, Limits(), tls=tls) as world:
        with socket.socket() as tcp:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * KIB)
            tcp.connect(("127.0.0.1", world.server.port))
            with await asyncio.to_thread(context.wrap_socket, tcp) as client, client.makefile("rb") as response:
                client.sendall(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
                while await asyncio.to_thread(response.readline) != b"\r\n":
                    pass
                for _ in range(len(BODY) // MIB):
                    world.advance_time(20)
                    if is_reading:
                        assert len(await asyncio.to_thread(response.read, MIB)) == MIB
                if not is_reading:
                    await wait_until(lambda: not world.connections)


async def test_sweep_tolerates_connection_that_tls_layer_has_just_lost(tmp_path: Path) -> None:
    """The TLS layer drops its socket one iteration of the event loop before it reports the loss."""
    tls = TlsReloader(CertificateAuthority(tmp_path).files("node"))
    async with serving(echo, Limits(), tls=tls) as world:
        reader, writer = await asyncio.open_connection("127.0.0.1", world.server.port, ssl=trusting_context())
        writer.write(GET)
        await reader.readuntil(b"\r\n\r\n")
        (connection,) = world.connections
        writer.transport.abort()
        await wait_until(lambda: connection.transport.get_extra_info("socket") is None)
        assert world.connections == [connection]
        world.advance_time(3)
        await wait_until(lambda: not world.connections)
