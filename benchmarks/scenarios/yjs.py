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
from durable_streams_client._internal import lib0
from durable_streams_cluster.features.yjs.update_codec import TEXT, Piece, write
from tests.support import npm
from tests.support.cluster_process import running_cluster
from tests.support.server_process import LOOPBACK, cpu_s, running_server

OPEN_MS, STALL_MS, SEEN_MS, CORE = 1000, 50, 200, 0.2
"""Limits: load time, extra latency of unrelated appends, p99 cursor latency, and CPU cores for 1,000 users."""
UPDATES, LINE = 100_000, 80
SCRIPT = Path(__file__).parent / "yjs_open.mjs"
DOC = "/v1/yjs/bench/docs/plan"
CALM_S = 20.0
"""Time that the final compaction of the document is given to finish."""
SAID = re.compile(rb"\[([0-9.]+)\]")


def quantile(values: Sequence[float], share: float) -> float:
    """Return the value below which the given fraction of the values lies."""
    return sorted(values)[int(len(values) * share)]


# ------------------------------------------------------------------------------------------------------------ documents


def updates(count: int) -> Iterator[bytes]:
    """Yield the updates of one author who adds lines to 100 sections in rotation, encoded as a browser would."""
    ends: list[tuple[int, int] | None] = [None] * 100
    for number in range(count):
        text, clock, at = f"{number:0{LINE}}\n", number * (LINE + 1), number // 20 % len(ends)
        # Each section is a separate Y.Text.
        within = b"" if ends[at] else b"\1" + lib0.frame(f"text{at}".encode())
        piece = Piece(1, clock, len(text), TEXT, text, ends[at], within=within)
        ends[at] = 1, clock + LINE
        yield b"\1\1\1" + lib0.number(clock) + write(piece) + b"\0"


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
            answer = connection.getresponse()
            assert answer.status == 204, answer.read()
            answer.read()
            body = b""
    connection.close()


async def document(http_port: int, grpc_port: int, count: int) -> dict[str, float]:
    """Write the document, then measure the compaction's effect on other appends and the load time."""
    waited = list[float]()
    async with Client(f"{LOOPBACK}:{grpc_port}") as client:
        stream = client.stream("other", content_type="text/plain")
        await stream.create()

        async def append() -> None:
            while True:
                begun = time.perf_counter()
                await stream.append("x")
                waited.append((time.perf_counter() - begun) * 1000)
                await asyncio.sleep(0.005)

        appending = asyncio.create_task(append())
        await asyncio.sleep(CALM_S / 2)
        before = list(waited)
        await asyncio.to_thread(fill, http_port, count)
        waited.clear()
        await asyncio.sleep(CALM_S)  # The final compaction runs now, with no writes to the document.
        appending.cancel()
    opened = []
    for _ in range(5):
        said = await asyncio.to_thread(npm.run_script, SCRIPT, [f"http://{LOOPBACK}:{http_port}/v1/yjs/bench", "plan"])
        found = json.loads(said)
        assert found["size"] == count * (LINE + 1)
        opened.append(found["ms"])
    return {"open_ms": statistics.median(opened), "stall_ms": max(waited) - max(before), "before_ms": max(before)}


# -------------------------------------------------------------------------------------------------------------- cursors


class Person:
    """A user who receives awareness updates on one connection and sends timestamped updates on another."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.late = list[float]()

    async def come(self) -> None:
        self._heard, self._ask = await asyncio.open_connection(LOOPBACK, self._port, limit=1 << 22)
        self._ask.write(f"GET {DOC}?awareness=default&offset=now&live=sse HTTP/1.1\r\nhost: x\r\n\r\n".encode())
        await self._heard.readuntil(b"\r\n\r\n")
        self._answers, self._saying = await asyncio.open_connection(LOOPBACK, self._port)

    async def listen(self) -> None:
        """Record the latency of every received update in milliseconds, until the response ends."""
        while line := await self._heard.readline():
            if line.startswith(b"data:") and line[5:6] != b"{":
                now = time.monotonic()
                said = SAID.findall(b64decode(line[5:].strip()))
                self.late += [(now - float(when)) * 1000 for when in said]

    async def say(self) -> None:
        """Send a timestamped awareness update of a realistic size."""
        words = f"[{time.monotonic()}]{'x' * 150}"
        head = f"POST {DOC}?awareness=default HTTP/1.1\r\nhost: x\r\ncontent-length: {len(words)}\r\n\r\n"
        while True:
            try:
                self._saying.write((head + words).encode())
                await self._answers.readuntil(b"\r\n\r\n")
            except (OSError, asyncio.IncompleteReadError):  # The server closed the idle connection.
                self._answers, self._saying = await asyncio.open_connection(LOOPBACK, self._port)
            else:
                return


async def cursors(
    ports: Sequence[int], count: int, every_s: float, seconds: float, pid: int
) -> tuple[list[float], float]:
    """Simulate ``count`` users who each send an awareness update every ``every_s`` seconds.

    Returns:
        The delivery latencies in milliseconds, and the CPU cores that the process ``pid`` used.
    """
    people = [Person(ports[number % len(ports)]) for number in range(count)]
    for person in people:
        await person.come()
    listening = [asyncio.create_task(person.listen()) for person in people]

    async def speak(person: Person, first_s: float) -> None:
        await asyncio.sleep(first_s)
        while True:
            await person.say()
            await asyncio.sleep(every_s)

    taken, begun = cpu_s(pid), time.monotonic()
    speaking = [asyncio.create_task(speak(person, every_s * at / count)) for at, person in enumerate(people)]
    await asyncio.sleep(seconds)
    cores = (cpu_s(pid) - taken) / (time.monotonic() - begun)
    for task in speaking + listening:
        task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.gather(*speaking, *listening)
    return [each for person in people for each in person.late], cores


def create(port: int) -> None:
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
        found = asyncio.run(document(server.ports["http"], server.ports["grpc"], options.updates))
        assert server.process is not None
        # Yjs clients renew their awareness state every 15 seconds.
        playing = cursors([server.ports["http"]], 1000, 15.0, 20.0, server.process.pid)
        heard, found["cores_1000_users"] = asyncio.run(playing)
        found["p99_1000_users_ms"] = quantile(heard, 0.99)
    with running_cluster() as cluster:
        ports = [int(url.rpartition(":")[2]) for url in cluster.urls]
        create(ports[0])
        heard, _ = asyncio.run(cursors(ports, 200, 2.0, 20.0, cluster.pids["n1"]))
        found |= {
            "cursor_p50_ms": quantile(heard, 0.5),
            "cursor_p99_ms": quantile(heard, 0.99),
            "deliveries": len(heard),
        }
    print(json.dumps({name: round(value, 2) for name, value in found.items()}))
    broken = [
        f"loading the document took {found['open_ms']:.0f} ms" if found["open_ms"] >= OPEN_MS else "",
        f"compaction delayed an append by {found['stall_ms']:.0f} ms" if found["stall_ms"] > STALL_MS else "",
        f"p99 cursor latency is {found['cursor_p99_ms']:.0f} ms" if found["cursor_p99_ms"] > SEEN_MS else "",
        f"1,000 users need {found['cores_1000_users']:.2f} cores" if found["cores_1000_users"] >= CORE else "",
    ]
    print("PASS" if not any(broken) else f"FAIL: {'; '.join(filter(None, broken))}")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())
