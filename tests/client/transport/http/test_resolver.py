"""Host lookups of the HTTP transport."""

import asyncio
import socket
import threading
from types import SimpleNamespace

import pytest

from durable_streams_client import Client
from durable_streams_client.transport.http import resolver
from durable_streams_client.transport.http.exchange import ExchangeError
from tests.client.transport.http.socket_server import connect, fetch, serving
from tests.cluster.http_server.harness import wait_until
from tests.support.event_loops import occupy_default_executor

pytestmark = pytest.mark.loop("asyncio", timeout_s=10)


def with_host_name(url):
    return url.replace("127.0.0.1", "localhost")


@pytest.fixture
def name_server(monkeypatch):
    """Record the thread of each lookup, and delay the first lookup until `respond` is called."""
    look_up = socket.getaddrinfo
    released = threading.Event()
    threads = []

    def getaddrinfo(*args, **options):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            released.wait()
        return look_up(*args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield SimpleNamespace(threads=threads, respond=released.set)
    released.set()


async def test_appends_while_default_executor_is_busy():
    async with serving() as server, Client(with_host_name(server.url)) as client:
        with occupy_default_executor():
            await client.stream("s", content_type="a/b").append("x")
    assert len(server.heads) == 1


async def test_reaches_proxy_while_default_executor_is_busy(monkeypatch):
    async with serving() as proxy:
        monkeypatch.setenv("http_proxy", with_host_name(proxy.url))
        monkeypatch.setenv("no_proxy", "")
        async with connect() as client:
            with occupy_default_executor():
                await fetch(client, "http://127.0.0.1:1/s")
    assert proxy.heads[0].startswith(b"GET http://127.0.0.1:1/s ")


async def test_burst_shares_lookup_that_outlives_a_cancelled_caller(name_server, monkeypatch):
    monkeypatch.setattr(resolver, "MAX_SHARED_AGE_S", 60)
    hosts = resolver.Resolver(timeout_s=60)
    first, *others = [asyncio.create_task(hosts.resolve("localhost", 80)) for _ in range(50)]
    await wait_until(lambda: name_server.threads)
    first.cancel()
    await asyncio.wait([first])
    name_server.respond()
    assert {addresses[0]["host"] for addresses in await asyncio.gather(*others)} == {"127.0.0.1"}
    assert len(name_server.threads) == 1
    await hosts.resolve("localhost", 80)
    assert len(name_server.threads) == 2, "a finished lookup is not a cache"


async def test_stalled_lookup_delays_neither_later_lookups_nor_exit(name_server, monkeypatch):
    monkeypatch.setattr(resolver, "MAX_SHARED_AGE_S", 0)
    hosts = resolver.Resolver(timeout_s=60)
    stalled = asyncio.create_task(hosts.resolve("localhost", 80))
    await wait_until(lambda: name_server.threads)
    assert await hosts.resolve("localhost", 80)
    assert name_server.threads[0].daemon
    stalled.cancel()
    await asyncio.wait([stalled])


@pytest.mark.usefixtures("name_server")
async def test_stalled_lookup_times_out():
    with pytest.raises(socket.gaierror, match="the lookup of localhost timed out"):
        await resolver.Resolver(timeout_s=0.01).resolve("localhost", 80)


async def test_failed_lookup_sends_nothing(monkeypatch):
    def getaddrinfo(*_):
        raise socket.gaierror(socket.EAI_NONAME, "unknown name")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    async with connect() as client:
        with pytest.raises(ExchangeError, match="unknown name") as failure:
            await fetch(client, "http://localhost:1")
    assert not failure.value.was_sent


async def test_connects_if_no_thread_can_start(monkeypatch):
    def start(_):
        raise RuntimeError("can't start new thread")

    async with serving() as server, connect() as client:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", start)
            await fetch(client, with_host_name(server.url))
    assert len(server.heads) == 1
