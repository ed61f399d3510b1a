"""Tests for the accept loop, including file descriptor exhaustion and aborted connections."""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

import pytest

from durable_streams_cluster.net.listener import Acceptor
from tests.cluster.http_server.harness import wait_until
from tests.cluster.net.test_unauthenticated import new_pool

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)


class FlakyListener:
    """A listening socket whose ``accept`` fails while ``failure`` is set."""

    def __init__(self) -> None:
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.socket.setblocking(False)
        self.port: int = self.socket.getsockname()[1]
        self.failure: int | None = None
        self.calls = 0

    def fileno(self) -> int:
        return self.socket.fileno()

    def accept(self) -> tuple[socket.socket, Any]:
        self.calls += 1
        if self.failure is not None:
            raise OSError(self.failure, os.strerror(self.failure))
        return self.socket.accept()

    def close(self) -> None:
        self.socket.close()


class Hello(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write(b"hello")
        transport.close()


@contextlib.asynccontextmanager
async def accepting(
    listener: FlakyListener, retry_s: float, protocol: Callable[[], asyncio.Protocol] = Hello
) -> AsyncIterator[Acceptor]:
    acceptor = Acceptor(
        "http",
        cast("socket.socket", listener),
        protocol,
        retry_s,
        tls=None,
        free_capacity=lambda: 1,
        unauthenticated=new_pool(),
    )
    acceptor.start()
    try:
        yield acceptor
    finally:
        acceptor.close()
        await acceptor.wait_for_pending()


async def read_hello(listener: FlakyListener) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    with contextlib.closing(writer):
        return await reader.read()


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM])
async def test_backs_off_on_resource_exhaustion(code: int, caplog: pytest.LogCaptureFixture) -> None:
    listener = FlakyListener()
    listener.failure = code
    async with accepting(listener, 3600):
        waiting = asyncio.create_task(read_hello(listener))
        await wait_until(lambda: listener.calls > 0)
        for _ in range(1000):
            await asyncio.sleep(0)
        assert listener.calls == 1, "accept must not be retried immediately"
        waiting.cancel()
    assert [(record.getMessage(), vars(record)["fields"]) for record in caplog.records] == [
        (
            "failed to accept connections; retrying while they wait in the backlog",
            {"listener": "http", "error": os.strerror(code)},
        )
    ]


async def test_serves_backlog_after_descriptors_are_freed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    listener = FlakyListener()
    listener.failure = errno.EMFILE
    async with accepting(listener, 0):
        waiting = [asyncio.create_task(read_hello(listener)) for _ in range(40)]
        await wait_until(lambda: listener.calls > 10)
        listener.failure = None
        assert await asyncio.gather(*waiting) == [b"hello"] * 40
    warning, information = caplog.records
    assert (warning.levelname, information.getMessage()) == ("WARNING", "resumed accepting connections")
    assert vars(information)["fields"] == {"listener": "http"}


@pytest.mark.parametrize("code", [errno.ECONNABORTED, errno.EPROTO, errno.EHOSTUNREACH])
async def test_aborted_connection_does_not_pause_accepting(code: int, caplog: pytest.LogCaptureFixture) -> None:
    class FailsOnce(FlakyListener):
        def accept(self) -> tuple[socket.socket, Any]:
            self.failure = code if self.calls == 0 else None
            return super().accept()

    listener = FailsOnce()
    async with accepting(listener, 3600):
        assert await read_hello(listener) == b"hello"
    assert not caplog.records


@pytest.mark.parametrize("failure", [None, errno.EMFILE])
async def test_close_releases_port_even_during_backoff(failure: int | None) -> None:
    listener = FlakyListener()
    listener.failure = failure
    async with accepting(listener, 0) as acceptor:
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        await wait_until(lambda: listener.calls > 0)
        acceptor.close()
        await acceptor.wait_for_pending()
        calls = listener.calls
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == (b"hello" if failure is None else b"")
        writer.close()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", listener.port)
        assert listener.calls == calls


@pytest.mark.parametrize(("count", "expected_trims"), [(3, 0), (4, 1)])
async def test_trims_heap_after_handshake_burst(
    count: int, expected_trims: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    trims: list[bool] = []
    monkeypatch.setattr("durable_streams_cluster.net.listener.BURST_HANDSHAKES", 3)
    monkeypatch.setattr("durable_streams_cluster.net.listener.trim_heap", lambda: trims.append(True))

    class CountingProvider:
        calls = 0

        @property
        def server_context(self) -> ssl.SSLContext:
            self.calls += 1
            return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    listener = FlakyListener()
    tls = CountingProvider()
    acceptor = Acceptor(
        "http", cast("socket.socket", listener), Hello, tls=tls, free_capacity=lambda: 9, unauthenticated=new_pool()
    )
    acceptor.start()
    idle_clients = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(count)]
    await wait_until(lambda: tls.calls == count)
    assert not trims
    for _, writer in idle_clients:
        writer.close()
    await acceptor.wait_for_pending()
    assert len(trims) == expected_trims
    acceptor.close()


async def test_stalled_handshake_gives_its_slot_to_a_new_connection() -> None:
    class Provider:
        server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    listener = FlakyListener()
    acceptor = Acceptor(
        "peer",
        cast("socket.socket", listener),
        Hello,
        tls=Provider(),
        free_capacity=lambda: 1,
        unauthenticated=new_pool(),
    )
    acceptor.start()
    stalled, stalled_writer = await asyncio.open_connection("127.0.0.1", listener.port)
    newcomer, newcomer_writer = await asyncio.open_connection("127.0.0.1", listener.port)
    assert await stalled.read() == b""
    assert not newcomer.at_eof()
    stalled_writer.close()
    newcomer_writer.close()
    acceptor.close()
    await acceptor.wait_for_pending()


async def test_accepted_socket_is_nonblocking_with_nodelay() -> None:
    transports: list[asyncio.Transport] = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transports.append(cast("asyncio.Transport", transport))

    listener = FlakyListener()
    async with accepting(listener, 0, Recorder):
        _, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        await wait_until(lambda: bool(transports))
        accepted = transports[0].get_extra_info("socket")
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert not os.get_blocking(accepted.fileno())
        assert transports[0].get_extra_info("peername") == writer.get_extra_info("sockname")
        transports[0].abort()
        writer.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
@pytest.mark.parametrize(("abandoned_after_ms", "served"), [(0, 1), (3_600_000, 2)])
async def test_skips_connection_that_was_closed_after_waiting_in_the_backlog(
    monkeypatch: pytest.MonkeyPatch, abandoned_after_ms: int, served: int
) -> None:
    monkeypatch.setattr("durable_streams_cluster.net.listener.ABANDONED_AFTER_MS", abandoned_after_ms)
    protocols: list[Hello] = []

    def create_protocol() -> Hello:
        protocols.append(Hello())
        return protocols[-1]

    listener = FlakyListener()
    socket.create_connection(("127.0.0.1", listener.port)).close()
    async with accepting(listener, 1, create_protocol):
        assert await read_hello(listener) == b"hello"
    assert len(protocols) == served
