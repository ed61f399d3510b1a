"""Gateway failover test: one gateway takes the appends to a stream, and another serves many live readers.

The test restarts each node, kills the leader twice, and finally kills the readers' gateway. ``GATEWAY_READERS`` sets
the number of readers (default 200; use 1000 for a long run).
"""

import asyncio
import json
import os
import re
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from tests.e2e.test_sdk import kill_leader, rolling_restart
from tests.e2e.three_nodes import three_node_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="e2e")

READERS = int(os.environ.get("GATEWAY_READERS", "200"))
PAUSE_S = 0.02
"""Delay between appends."""
APPENDS_BETWEEN_FAULTS = 50
"""The number of appends between faults."""
TIMEOUT_S = 600.0
STREAM = "numbers"
EVENT = re.compile(rb"event: (data|control)\n((?:data:.*\n)+)id:.*\n\n")


class Reader:
    """An SSE reader of consecutive numbers, one per line. Data counts as received once its control event arrives."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.next_number = 0
        """The next expected number."""
        self.offset = "-1"
        self.events = 0
        self.disconnects: list[str] = []
        """The reason for each disconnect."""
        self.task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        request = f"GET /v1/stream/{STREAM}?offset={self.offset}&live=sse HTTP/1.1\r\nhost: h\r\n\r\n"
        reader, writer = await asyncio.open_connection(LOOPBACK, self.port)
        try:
            writer.write(request.encode())
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200 "), head
            while size := int(await reader.readuntil(b"\r\n"), 16):
                self._handle_chunk((await reader.readexactly(size + 2))[:-2])
            self.disconnects.append("end of response")
        except (OSError, EOFError) as error:
            self.disconnects.append(repr(error))
        finally:
            writer.close()

    def _handle_chunk(self, chunk: bytes) -> None:
        received: list[bytes] = []
        for event_type, lines in EVENT.findall(chunk):
            if event_type == b"data":
                received += b"\n".join(re.findall(rb"data: ?(.*)\n", lines)).split()
                continue
            self.events += 1
            self.offset = json.loads(lines[5:])["streamNextOffset"]
            expected = [b"%d" % number for number in range(self.next_number, self.next_number + len(received))]
            assert received == expected, f"expected numbers from {self.next_number}, received {received[:3]}"
            self.next_number += len(received)
            received = []
        assert not received, "data event without a control event"

    def reconnect(self) -> None:
        """Reconnect and resume from the last offset."""
        self.task = asyncio.ensure_future(self._run())


class Traffic:
    """A writer on one gateway and readers on another."""

    def __init__(self, write_gateway: GatewayServer, read_gateway: GatewayServer) -> None:
        self.url = write_gateway.stream(STREAM)
        self.readers = [Reader(read_gateway.ports["http"]) for _ in range(READERS)]
        self.sent = 0
        self.retries = 0
        """The number of retried appends."""
        self._stop = asyncio.Event()
        self.writer_task = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        async with httpx.AsyncClient(timeout=60) as client:
            while not self._stop.is_set():
                producer_headers = {"Producer-Id": "w", "Producer-Epoch": "0", "Producer-Seq": str(self.sent)}
                try:
                    response = await client.post(
                        self.url,
                        headers={"Content-Type": "text/plain", **producer_headers},
                        content=b"%d\n" % self.sent,
                    )
                except httpx.TransportError:
                    self.retries += 1
                    continue
                if response.status_code in (429, 503, 504):
                    self.retries += 1
                    await asyncio.sleep(0.1)
                    continue
                assert response.status_code in (200, 204), response.text
                self.sent += 1
                await asyncio.sleep(PAUSE_S)

    async def run_with_faults(self, faults: Callable[[], object]) -> None:
        """Inject faults, and assert that no reader is disconnected during them or during the following appends."""
        fault_task = asyncio.ensure_future(self._inject_faults(faults))
        tasks = {fault_task, self.writer_task, *(reader.task for reader in self.readers)}
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        self.check()
        await fault_task

    async def _inject_faults(self, faults: Callable[[], object]) -> None:
        await asyncio.to_thread(faults)
        target = self.sent + APPENDS_BETWEEN_FAULTS
        while self.sent < target:  # noqa: ASYNC110  # The writer sets no event.
            await asyncio.sleep(PAUSE_S)

    def check(self) -> None:
        """Assert that all readers are still connected and the writer has not failed."""
        disconnected = [reader for reader in self.readers if reader.task.done()]
        for reader in disconnected:
            reader.task.result()
        assert not disconnected, f"{len(disconnected)} readers were disconnected: {disconnected[0].disconnects}"
        if self.writer_task.done():
            self.writer_task.result()

    async def stop(self) -> None:
        """Stop the writer and wait until every reader has received all numbers."""
        self._stop.set()
        await self.writer_task
        while any(reader.next_number < self.sent for reader in self.readers):
            self.check()
            await asyncio.sleep(0.05)
        assert {reader.next_number for reader in self.readers} == {self.sent}


async def run_scenario(servers: dict[str, Server], write_gateway: GatewayServer, read_gateway: GatewayServer) -> str:
    async with asyncio.timeout(TIMEOUT_S), httpx.AsyncClient(timeout=60) as client:
        assert (
            await client.put(write_gateway.stream(STREAM), headers={"Content-Type": "text/plain"})
        ).status_code == 201
        traffic = Traffic(write_gateway, read_gateway)
        while any(reader.offset == "-1" for reader in traffic.readers):
            traffic.check()
            await asyncio.sleep(0.05)
        for node in servers.values():
            await traffic.run_with_faults(lambda: rolling_restart({"": node}))  # noqa: B023
        for _ in range(2):
            await traffic.run_with_faults(lambda: kill_leader(servers))
        traffic.check()
        assert [reader.disconnects for reader in traffic.readers] == [[]] * READERS

        await asyncio.to_thread(read_gateway.kill)
        await asyncio.wait({reader.task for reader in traffic.readers})
        await asyncio.to_thread(read_gateway.start)
        for reader in traffic.readers:
            reader.task.result()
            reader.reconnect()
        await traffic.stop()
        assert [len(reader.disconnects) for reader in traffic.readers] == [1] * READERS
        for server in (*servers.values(), write_gateway, read_gateway):
            numbers = (await client.get(server.stream(STREAM), params={"offset": "-1"})).text.split()
            assert numbers == list(map(str, range(traffic.sent)))
        events = sum(reader.events for reader in traffic.readers)
        for reader in traffic.readers:
            reader.task.cancel()
        await asyncio.gather(*(reader.task for reader in traffic.readers), return_exceptions=True)
    return f"{traffic.sent} appends, {traffic.retries} retries, {events} events to {READERS} readers"


def test_gateway_hides_node_failures_from_readers(tmp_path: Path) -> None:
    with three_node_cluster(tmp_path) as servers:
        targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values()]
        arguments = ["--sse-lifetime", "1h"]
        with (
            running(GatewayServer(tmp_path / "written", targets, arguments)) as write_gateway,
            running(GatewayServer(tmp_path / "read", targets[::-1], arguments)) as read_gateway,
        ):
            assert isinstance(write_gateway, GatewayServer)
            assert isinstance(read_gateway, GatewayServer)
            print(asyncio.run(run_scenario(servers, write_gateway, read_gateway)))
            for server in (write_gateway, read_gateway):
                assert server.process is not None
                assert "ERROR" not in server.process.stderr, server.process.stderr
