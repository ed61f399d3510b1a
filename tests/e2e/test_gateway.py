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

from tests.e2e.test_sdk import killed, restarted
from tests.e2e.three_nodes import three
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="e2e")

READERS = int(os.environ.get("GATEWAY_READERS", "200"))
PAUSE_S = 0.02
"""Delay between appends."""
CALM = 50
"""The number of appends between faults."""
PATIENCE_S = 600.0
STREAM = "numbers"
EVENT = re.compile(rb"event: (data|control)\n((?:data:.*\n)+)\n")


class Reader:
    """An SSE reader of consecutive numbers, one per line. Data counts as received once its control event arrives."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.next = 0
        """The next expected number."""
        self.offset = "-1"
        self.events = 0
        self.cut: list[str] = []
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
                self._take((await reader.readexactly(size + 2))[:-2])
            self.cut.append("end of response")
        except (OSError, EOFError) as error:
            self.cut.append(repr(error))
        finally:
            writer.close()

    def _take(self, chunk: bytes) -> None:
        came: list[bytes] = []
        for kind, lines in EVENT.findall(chunk):
            if kind == b"data":
                came += b"\n".join(re.findall(rb"data: ?(.*)\n", lines)).split()
                continue
            self.events += 1
            self.offset = json.loads(lines[5:])["streamNextOffset"]
            expected = [b"%d" % number for number in range(self.next, self.next + len(came))]
            assert came == expected, f"expected numbers from {self.next}, received {came[:3]}"
            self.next += len(came)
            came = []
        assert not came, "data event without a control event"

    def again(self) -> None:
        """Reconnect and resume from the last offset."""
        self.task = asyncio.ensure_future(self._run())


class Traffic:
    """A writer on one gateway and readers on another."""

    def __init__(self, written: GatewayServer, read: GatewayServer) -> None:
        self.url = written.stream(STREAM)
        self.readers = [Reader(read.ports["http"]) for _ in range(READERS)]
        self.sent = 0
        self.again = 0
        """The number of retried appends."""
        self._stop = asyncio.Event()
        self.writing = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        async with httpx.AsyncClient(timeout=60) as client:
            while not self._stop.is_set():
                batch = {"Producer-Id": "w", "Producer-Epoch": "0", "Producer-Seq": str(self.sent)}
                try:
                    answer = await client.post(
                        self.url, headers={"Content-Type": "text/plain", **batch}, content=b"%d\n" % self.sent
                    )
                except httpx.TransportError:
                    self.again += 1
                    continue
                if answer.status_code in (429, 503, 504):
                    self.again += 1
                    await asyncio.sleep(0.1)
                    continue
                assert answer.status_code in (200, 204), answer.text
                self.sent += 1
                await asyncio.sleep(PAUSE_S)

    async def during(self, faults: Callable[[], object]) -> None:
        """Inject faults, and assert that no reader is disconnected during them or during the following appends."""
        breaking = asyncio.ensure_future(self._break(faults))
        tasks = {breaking, self.writing, *(each.task for each in self.readers)}
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        self.check()
        await breaking

    async def _break(self, faults: Callable[[], object]) -> None:
        await asyncio.to_thread(faults)
        calm = self.sent + CALM
        while self.sent < calm:  # noqa: ASYNC110  # The writer sets no event.
            await asyncio.sleep(PAUSE_S)

    def check(self) -> None:
        """Assert that all readers are still connected and the writer has not failed."""
        ended = [each for each in self.readers if each.task.done()]
        for each in ended:
            each.task.result()
        assert not ended, f"{len(ended)} readers were disconnected: {ended[0].cut}"
        if self.writing.done():
            self.writing.result()

    async def stop(self) -> None:
        """Stop the writer and wait until every reader has received all numbers."""
        self._stop.set()
        await self.writing
        while any(each.next < self.sent for each in self.readers):
            self.check()
            await asyncio.sleep(0.05)
        assert {each.next for each in self.readers} == {self.sent}


async def run(servers: dict[str, Server], written: GatewayServer, read: GatewayServer) -> str:
    async with asyncio.timeout(PATIENCE_S), httpx.AsyncClient(timeout=60) as client:
        assert (await client.put(written.stream(STREAM), headers={"Content-Type": "text/plain"})).status_code == 201
        traffic = Traffic(written, read)
        while any(each.offset == "-1" for each in traffic.readers):
            traffic.check()
            await asyncio.sleep(0.05)
        for node in servers.values():
            await traffic.during(lambda: restarted({"": node}))  # noqa: B023
        for _ in range(2):
            await traffic.during(lambda: killed(servers))
        traffic.check()
        assert [each.cut for each in traffic.readers] == [[]] * READERS

        await asyncio.to_thread(read.kill)
        await asyncio.wait({each.task for each in traffic.readers})
        await asyncio.to_thread(read.start)
        for each in traffic.readers:
            each.task.result()
            each.again()
        await traffic.stop()
        assert [len(each.cut) for each in traffic.readers] == [1] * READERS
        for server in (*servers.values(), written, read):
            numbers = (await client.get(server.stream(STREAM), params={"offset": "-1"})).text.split()
            assert numbers == list(map(str, range(traffic.sent)))
        events = sum(each.events for each in traffic.readers)
        for each in traffic.readers:
            each.task.cancel()
        await asyncio.gather(*(each.task for each in traffic.readers), return_exceptions=True)
    return f"{traffic.sent} appends, {traffic.again} retries, {events} events to {READERS} readers"


def test_readers_notice_nothing_of_nodes_that_die(tmp_path: Path) -> None:
    with three(tmp_path) as servers:
        targets = [f"{LOOPBACK}:{each.ports['grpc']}" for each in servers.values()]
        arguments = ["--sse-lifetime", "1h"]
        with (
            running(GatewayServer(tmp_path / "written", targets, arguments)) as written,
            running(GatewayServer(tmp_path / "read", targets[::-1], arguments)) as read,
        ):
            assert isinstance(written, GatewayServer)
            assert isinstance(read, GatewayServer)
            print(asyncio.run(run(servers, written, read)))
            for each in (written, read):
                assert each.process is not None
                assert "ERROR" not in each.process.errors, each.process.errors
