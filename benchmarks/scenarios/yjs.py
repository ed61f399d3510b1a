"""Measure the Yjs document load time, the effect of compaction on other appends, and awareness latency.

All nodes use default settings. A document of 100,000 updates (10 MB) is written, compacted, and opened with the
official provider, while a client appends to another stream. Simulated users then exchange cursor positions, each over
one SSE connection and one connection for updates. The result is a line of JSON. The exit code is 1 if a limit is
exceeded.
"""

import argparse
import asyncio
import contextlib
import http.client
import json
import re
import statistics
import sys
import time
from base64 import b64decode
from collections.abc import Iterator, Sequence
from pathlib import Path

from durable_streams_client import Client
from durable_streams_cluster.features.yjs.update_codec import TEXT, Item, encode_item
from durable_streams_proto import lib0
from tests.support import npm
from tests.support.cluster_process import running_cluster
from tests.support.server_process import LOOPBACK, cpu_s, running_server

MAX_OPEN_MS = 1000
MAX_STALL_MS = 300
"""The merged update is stored in one write, because an editor must never receive a part of it."""
MAX_CURSOR_LATENCY_MS = 200
MAX_CORES = 0.2
"""Limits: load time, extra latency of unrelated appends, p99 cursor latency, and CPU cores for 1,000 users."""
UPDATES = 100_000
LINE_CHARS = 80
SCRIPT = Path(__file__).parent / "yjs_open.mjs"
DOC = "/v1/yjs/bench/docs/plan"
COMPACTION_WAIT_S = 20.0
"""Time that the final compaction of the document is given to finish."""
TIMESTAMP = re.compile(rb"\[([0-9.]+)\]")


def quantile(values: Sequence[float], fraction: float) -> float:
    """Return the value below which the given fraction of the values lies."""
    return sorted(values)[int(len(values) * fraction)]


# ------------------------------------------------------------------------------------------------------------ documents


def updates(count: int) -> Iterator[bytes]:
    """Yield the updates of one author who adds lines to 100 sections in rotation, encoded as a browser would."""
    last_ids: list[tuple[int, int] | None] = [None] * 100
    for number in range(count):
        text = f"{number:0{LINE_CHARS}}\n"
        clock = number * (LINE_CHARS + 1)
        section = number // 20 % len(last_ids)
        # Each section is a separate Y.Text.
        within = b"" if last_ids[section] else b"\1" + lib0.frame(f"text{section}".encode())
        piece = Item(1, clock, len(text), TEXT, text, last_ids[section], parent_info=within)
        last_ids[section] = 1, clock + LINE_CHARS
        yield b"\1\1\1" + lib0.encode_varint(clock) + encode_item(piece) + b"\0"


def fill(port: int, count: int) -> None:
    """Create the document and store its updates, 100 per request."""
    connection = http.client.HTTPConnection(LOOPBACK, port, timeout=60)
    connection.request("PUT", DOC)
    connection.getresponse().read()
    body = b""
    for number, update in enumerate(updates(count), 1):
        body += lib0.frame(update)
        if number % 100 == 0:
            connection.request("POST", DOC, body)
            response = connection.getresponse()
            assert response.status == 204, response.read()
            response.read()
            body = b""
    connection.close()


async def measure_document(http_port: int, grpc_port: int, count: int) -> dict[str, float]:
    """Write the document, then measure the compaction's effect on other appends and the load time."""
    latencies_ms = list[float]()
    async with Client(f"{LOOPBACK}:{grpc_port}") as client:
        stream = client.stream("other", content_type="text/plain")
        await stream.create()

        async def append() -> None:
            while True:
                started = time.perf_counter()
                await stream.append("x")
                latencies_ms.append((time.perf_counter() - started) * 1000)
                await asyncio.sleep(0.005)

        append_task = asyncio.create_task(append())
        await asyncio.sleep(COMPACTION_WAIT_S / 2)
        baseline_ms = list(latencies_ms)
        await asyncio.to_thread(fill, http_port, count)
        latencies_ms.clear()
        await asyncio.sleep(COMPACTION_WAIT_S)  # The final compaction runs now, with no writes to the document.
        append_task.cancel()
    open_times_ms = []
    for _ in range(5):
        output = await asyncio.to_thread(
            npm.run_script, SCRIPT, [f"http://{LOOPBACK}:{http_port}/v1/yjs/bench", "plan"]
        )
        result = json.loads(output)
        assert result["size"] == count * (LINE_CHARS + 1)
        open_times_ms.append(result["ms"])
    return {
        "open_ms": statistics.median(open_times_ms),
        "stall_ms": max(latencies_ms) - max(baseline_ms),
        "before_ms": max(baseline_ms),
    }


# -------------------------------------------------------------------------------------------------------------- cursors


class SimulatedUser:
    """A user who receives awareness updates on one connection and sends timestamped updates on another."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.latencies_ms = list[float]()

    async def connect(self) -> None:
        self._sse_reader, self._sse_writer = await asyncio.open_connection(LOOPBACK, self._port, limit=1 << 22)
        self._sse_writer.write(f"GET {DOC}?awareness=default&offset=now&live=sse HTTP/1.1\r\nhost: x\r\n\r\n".encode())
        await self._sse_reader.readuntil(b"\r\n\r\n")
        self._post_reader, self._post_writer = await asyncio.open_connection(LOOPBACK, self._port)

    async def listen(self) -> None:
        """Record the latency of every received update in milliseconds, until the response ends."""
        while line := await self._sse_reader.readline():
            if line.startswith(b"data:") and line[5:6] != b"{":
                now = time.monotonic()
                timestamps = TIMESTAMP.findall(b64decode(line[5:].strip()))
                self.latencies_ms += [(now - float(sent_at)) * 1000 for sent_at in timestamps]

    async def send_update(self) -> None:
        """Send a timestamped awareness update of a realistic size."""
        payload = f"[{time.monotonic()}]{'x' * 150}"
        head = f"POST {DOC}?awareness=default HTTP/1.1\r\nhost: x\r\ncontent-length: {len(payload)}\r\n\r\n"
        while True:
            try:
                self._post_writer.write((head + payload).encode())
                await self._post_reader.readuntil(b"\r\n\r\n")
            except (OSError, asyncio.IncompleteReadError):  # The server closed the idle connection.
                self._post_reader, self._post_writer = await asyncio.open_connection(LOOPBACK, self._port)
            else:
                return


async def measure_cursors(
    ports: Sequence[int], count: int, interval_s: float, seconds: float, pid: int
) -> tuple[list[float], float]:
    """Simulate ``count`` users who each send an awareness update every ``interval_s`` seconds.

    Returns:
        The delivery latencies in milliseconds, and the CPU cores that the process ``pid`` used.
    """
    users = [SimulatedUser(ports[number % len(ports)]) for number in range(count)]
    for user in users:
        await user.connect()
    listen_tasks = [asyncio.create_task(user.listen()) for user in users]

    async def send_updates(user: SimulatedUser, initial_delay_s: float) -> None:
        await asyncio.sleep(initial_delay_s)
        while True:
            await user.send_update()
            await asyncio.sleep(interval_s)

    cpu_before_s = cpu_s(pid)
    started = time.monotonic()
    send_tasks = [
        asyncio.create_task(send_updates(user, interval_s * position / count)) for position, user in enumerate(users)
    ]
    await asyncio.sleep(seconds)
    cores = (cpu_s(pid) - cpu_before_s) / (time.monotonic() - started)
    for task in send_tasks + listen_tasks:
        task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.gather(*send_tasks, *listen_tasks)
    return [latency_ms for user in users for latency_ms in user.latencies_ms], cores


def create_document(port: int) -> None:
    """Create the document if it does not exist."""
    connection = http.client.HTTPConnection(LOOPBACK, port)
    connection.request("PUT", DOC)
    connection.getresponse().read()
    connection.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.yjs", description=__doc__)
    parser.add_argument("--updates", type=int, default=UPDATES, help=f"updates in the document (default {UPDATES})")
    options = parser.parse_args()
    with running_server() as server:
        results = asyncio.run(measure_document(server.ports["http"], server.ports["grpc"], options.updates))
        assert server.process is not None
        # Yjs clients renew their awareness state every 15 seconds.
        simulation = measure_cursors([server.ports["http"]], 1000, 15.0, 20.0, server.process.pid)
        latencies_ms, results["cores_1000_users"] = asyncio.run(simulation)
        results["p99_1000_users_ms"] = quantile(latencies_ms, 0.99)
    with running_cluster() as cluster:
        ports = [int(url.rpartition(":")[2]) for url in cluster.urls]
        create_document(ports[0])
        latencies_ms, _ = asyncio.run(measure_cursors(ports, 200, 2.0, 20.0, cluster.pids["n1"]))
        results |= {
            "cursor_p50_ms": quantile(latencies_ms, 0.5),
            "cursor_p99_ms": quantile(latencies_ms, 0.99),
            "deliveries": len(latencies_ms),
        }
    print(json.dumps({name: round(value, 2) for name, value in results.items()}))
    failures = [
        f"loading the document took {results['open_ms']:.0f} ms" if results["open_ms"] >= MAX_OPEN_MS else "",
        f"compaction delayed an append by {results['stall_ms']:.0f} ms" if results["stall_ms"] > MAX_STALL_MS else "",
        f"p99 cursor latency is {results['cursor_p99_ms']:.0f} ms"
        if results["cursor_p99_ms"] > MAX_CURSOR_LATENCY_MS
        else "",
        f"1,000 users need {results['cores_1000_users']:.2f} cores" if results["cores_1000_users"] >= MAX_CORES else "",
    ]
    print("PASS" if not any(failures) else f"FAIL: {'; '.join(filter(None, failures))}")
    return int(any(failures))


if __name__ == "__main__":
    sys.exit(main())
