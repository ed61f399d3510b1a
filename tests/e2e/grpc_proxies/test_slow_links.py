"""Reads over a slow network between the client and nginx."""

import asyncio
import contextlib
import math
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from durable_streams_client import Client
from durable_streams_client._internal.tasks import race
from tests.e2e.grpc_proxies.deployment import running_deployment
from tests.e2e.grpc_proxies.proxies import Nginx
from tests.support.server_process import LOOPBACK

pytestmark = [pytest.mark.nightly(part="grpc-proxies"), pytest.mark.loop("asyncio", timeout_s=240)]

KIB = 1024
CHUNK_BYTES = 8 * KIB
SMALL_SEND_BUFFER = {"http2;": "http2 sndbuf=64k;"}
"""On loopback, the kernel would otherwise queue megabytes, which it does not do on a slow network."""


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, bytes_per_s: float) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
            await asyncio.sleep(len(chunk) / bytes_per_s)


@contextlib.asynccontextmanager
async def slow_link(target: str, bytes_per_s: int) -> AsyncIterator[str]:
    """Yield the address of a TCP relay that limits the rate at which each connection receives from ``target``."""
    host, port = target.split(":")
    has_ended = asyncio.Event()

    async def relay(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        reader, writer = await asyncio.open_connection(host, port, limit=CHUNK_BYTES)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
        await race(
            forward(client_reader, writer, math.inf), forward(reader, client_writer, bytes_per_s), has_ended.wait()
        )

    async with asyncio.TaskGroup() as relays:
        server = await asyncio.start_server(lambda *streams: relays.create_task(relay(*streams)), LOOPBACK, 0)
        with contextlib.closing(server):
            yield f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
        has_ended.set()  # gRPC may keep its connection open after the client has closed.


@contextlib.asynccontextmanager
async def slow_client(folder: Path, records: dict[str, bytes], bytes_per_s: int) -> AsyncIterator[Client]:
    """Store each record in a closed stream, and yield a client with a slow link to nginx."""
    async with running_deployment(folder, has_gateway=False) as deployment:
        async with Client(deployment.node_target) as writer:
            for path, record in records.items():
                stream = writer.stream(path, content_type="application/octet-stream")
                await stream.create()
                await stream.append(record, close=True)
        proxy = await deployment.add_proxy("nginx", Nginx, SMALL_SEND_BUFFER)
        async with slow_link(proxy, bytes_per_s) as target, Client(target) as client:
            yield client


async def test_consumer_receives_page_that_outlasts_its_first_allowance(tmp_path: Path) -> None:
    record = os.urandom(1024 * KIB)
    async with slow_client(tmp_path, {"large": record}, 16 * KIB) as client:
        assert [page.data async for page in client.stream("large").consume()] == [record]


async def test_concurrent_reads_of_unannounced_pages_succeed(tmp_path: Path) -> None:
    records = {f"small/{number}": os.urandom(250 * KIB) for number in range(24)}
    async with slow_client(tmp_path, records, 160 * KIB) as client:
        pages = await asyncio.gather(*(client.stream(path).read_all() for path in records))
        assert [page.data for page in pages] == list(records.values())
