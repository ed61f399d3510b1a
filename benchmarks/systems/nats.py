"""A local three-node NATS JetStream cluster (Debian's nats-server with default settings) and a minimal client.

The client implements only publishing, over one connection, so that the server is the bottleneck. It sends PUB with a
reply subject and counts the acknowledgements (docs.nats.io, "Client Protocol" and "JetStream API").
"""

import asyncio
import contextlib
import json
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

from benchmarks.loadgen.wrk import LoadError
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, free_ports

SUBJECT, INBOX = "bench.records", "replies"
STREAM = {"name": "BENCH", "subjects": [SUBJECT], "num_replicas": 3, "storage": "file"}


class Nats:
    """The NATS processes. ``ports`` holds their client ports."""

    def __init__(self, data_dir: Path, nodes: int = 3) -> None:
        program = shutil.which("nats-server") or shutil.which("nats-server", path="/usr/sbin")
        if program is None:
            raise SystemExit("this comparison needs NATS: apt-get install -y nats-server")
        self._log = (data_dir / "nats.log").open("wb")
        ports = free_ports(3 * nodes)
        self.ports, routes, self._monitor_ports = ports[:nodes], ports[nodes : 2 * nodes], ports[2 * nodes :]
        route_urls = ",".join(f"nats://{LOOPBACK}:{port}" for port in routes)
        self._children = []
        for index in range(nodes):
            args = ["--name", f"s{index}", "--addr", LOOPBACK, "--port", str(self.ports[index]), "--jetstream"]
            args += ["--store_dir", str(data_dir / f"s{index}"), "--http_port", str(self._monitor_ports[index])]
            args += [
                "--cluster_name",
                "bench",
                "--cluster",
                f"nats://{LOOPBACK}:{routes[index]}",
                "--routes",
                route_urls,
            ]
            self._children.append(
                subprocess.Popen([program, *args], stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log)
            )

    def wait_ready(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not all(self._is_ready(port) for port in self._monitor_ports):
            if time.monotonic() > deadline:
                raise SystemExit("timed out waiting for NATS to elect a leader")
            time.sleep(0.1)

    def _is_ready(self, port: int) -> bool:
        with (
            contextlib.suppress(OSError, ValueError),
            urllib.request.urlopen(f"http://{LOOPBACK}:{port}/jsz", timeout=10) as response,
        ):
            return bool(json.load(response).get("meta_cluster", {}).get("leader"))
        return False

    def close(self) -> None:
        for child in self._children:
            child.terminate()
        for child in self._children:
            child.wait(20)
        self._log.close()


class Publisher:
    """A JetStream publisher on one connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.acked = 0

    @classmethod
    async def connect(cls, port: int) -> Self:
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        await reader.readline()  # INFO
        writer.write(b'CONNECT {"verbose":false,"pedantic":false}\r\nSUB %s 1\r\n' % INBOX.encode())
        return cls(reader, writer)

    @classmethod
    async def connect_to_leader(cls, ports: list[int]) -> Self:
        """Create the stream and connect to its leader."""
        setup_client = await cls.connect(ports[0])
        stream_info = await setup_client.request("STREAM.CREATE.BENCH", STREAM)
        setup_client.close()
        return await cls.connect(ports[int(stream_info["cluster"]["leader"].removeprefix("s"))])

    async def verify_and_close(self) -> None:
        """Close the connection after verifying the stream's message count.

        Raises:
            LoadError: The count differs from the number of acknowledged records.
        """
        state = (await self.request("STREAM.INFO.BENCH", {}))["state"]
        if state["messages"] != self.acked:
            raise LoadError(f"NATS acknowledged {self.acked} records but stores {state['messages']}")
        self.close()

    async def request(self, endpoint: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a JetStream API request and return its response."""
        text = json.dumps(body).encode()
        self._writer.write(b"PUB $JS.API.%s %s %d\r\n%s\r\n" % (endpoint.encode(), INBOX.encode(), len(text), text))
        while not (line := await self._reader.readline()).startswith(b"MSG "):
            if line == b"PING\r\n":
                self._writer.write(b"PONG\r\n")
            elif not line or line.startswith(b"-ERR"):
                raise RuntimeError(f"NATS: {line!r}")
        response: dict[str, Any] = json.loads((await self._reader.readexactly(int(line.split()[-1]) + 2))[:-2])
        if "error" in response:
            raise RuntimeError(f"NATS: {response['error']}")
        return response

    async def publish(self, record: bytes, window: int, seconds: float) -> float:
        """Publish with ``window`` records in flight, await all acknowledgements, and return the records per second."""
        frame = b"PUB %s %s %d\r\n%s\r\n" % (SUBJECT.encode(), INBOX.encode(), len(record), record)
        started = time.perf_counter()
        sent = acked = 0
        buffer = b""
        while acked < sent or time.perf_counter() - started < seconds:
            if time.perf_counter() - started < seconds and sent - acked < window:
                self._writer.write(frame * (window - (sent - acked)))
                sent = acked + window
            data = await self._reader.read(1 << 18)
            if not data or b"-ERR" in data or b'"error"' in data:
                raise RuntimeError(f"NATS: {data[:500]!r}")
            buffer += data
            if b"PING\r\n" in buffer:
                buffer = buffer.replace(b"PING\r\n", b"")
                self._writer.write(b"PONG\r\n")
            acked += buffer.count(b'"seq"')
            buffer = buffer[buffer.rfind(b'"seq"') + 5 :][-512:] if b'"seq"' in buffer else buffer
        self.acked += acked
        return acked / (time.perf_counter() - started)

    def close(self) -> None:
        self._writer.close()


@contextlib.contextmanager
def running_nats(data_dir: Path) -> Iterator[Nats]:
    data_dir.mkdir()
    nats = Nats(data_dir)
    try:
        nats.wait_ready()
        yield nats
    finally:
        nats.close()
