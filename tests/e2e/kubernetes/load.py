"""A load generator that runs in its own network namespace.

Usage: ``python -m tests.e2e.kubernetes.load NAME GATEWAYS-URL NODES-TARGET NODES-URL``

It runs idempotent HTTP producers (half through the gateways' Service, half through the nodes'), one SDK producer and
one live reader, on streams under the prefix NAME. Every HTTP error response and connection failure is counted before
the request is retried. When standard input closes, it reads all streams back, verifies them and prints a JSON report.
"""

import asyncio
import collections
import contextlib
import json
import sys
import time
from dataclasses import dataclass, field

import httpx

from durable_streams_client import Client

WRITERS = 8
PAUSE_S = 0.02
"""Delay between a writer's appends, which leaves CPU time for the cluster."""
TEXT = {"content-type": "text/plain"}


@dataclass
class LoadReport:
    """The result of a load run."""

    acknowledged: int = 0
    failed: collections.Counter[str] = field(default_factory=collections.Counter)
    mismatches: list[str] = field(default_factory=list)
    max_latency_s: float = 0.0
    """The highest latency of any request."""


class LoadGenerator:
    """The writers and the reader of a load run."""

    def __init__(self, name: str, gateway_url: str, nodes_target: str, nodes_url: str) -> None:
        self._name = name
        self._gateway_url = f"{gateway_url}/v1/stream/{name}"
        self._nodes_url = f"{nodes_url}/v1/stream/{name}"
        self._nodes_target = nodes_target
        self._stopping = asyncio.Event()
        self.report = LoadReport()

    async def run(self) -> None:
        async with httpx.AsyncClient(timeout=60) as http:
            for number in range(WRITERS):
                created = await http.put(f"{self._gateway_url}/{number}", headers=TEXT)
                assert created.status_code == 201, created.text
            print("ready", flush=True)
            reader = asyncio.create_task(self._tail(http, f"{self._gateway_url}/0"))
            writers = [self._write(http, number) for number in range(WRITERS)]
            counts = await asyncio.gather(self._produce(), *writers, self._wait_for_eof())
            for number, count in enumerate(counts[1:-1]):
                await self._verify_stream(http, f"{self._gateway_url}/{number}", count)
            await self._verify_stream(http, f"{self._gateway_url}/sdk", counts[0])
            closed = await http.post(f"{self._gateway_url}/0", headers=TEXT | {"stream-closed": "true"})
            assert closed.status_code == 204, closed.text
            self._check_sequence("live reader", await reader, counts[1])

    async def _wait_for_eof(self) -> None:
        await asyncio.to_thread(sys.stdin.read)
        self._stopping.set()

    async def _write(self, http: httpx.AsyncClient, number: int) -> int:
        sequence = 0
        url = self._nodes_url if number % 2 else self._gateway_url
        while not self._stopping.is_set():
            headers = TEXT | {"producer-id": f"w{number}", "producer-epoch": "0", "producer-seq": str(sequence)}
            started_at = time.monotonic()
            try:
                response = await http.post(f"{url}/{number}", headers=headers, content=f"{sequence}\n")
                succeeded = response.status_code in (200, 204)
                failure = "" if succeeded else f"{response.status_code} {response.text[:200]}"
            except httpx.HTTPError as error:
                succeeded, failure = False, f"{type(error).__name__}: {error}"
            self.report.max_latency_s = max(self.report.max_latency_s, time.monotonic() - started_at)
            if succeeded:
                sequence += 1
                self.report.acknowledged += 1
            else:
                self.report.failed[failure] += 1
            await asyncio.sleep(PAUSE_S)
        return sequence

    async def _produce(self) -> int:
        sequence = 0
        async with Client(self._nodes_target) as client:
            stream = client.stream(f"{self._name}/sdk")
            await stream.create(content_type="text/plain")
            async with stream.producer("sdk") as producer:
                while not self._stopping.is_set():
                    await producer.append(f"{sequence}\n".encode())
                    sequence += 1
                    await asyncio.sleep(PAUSE_S / 4)
        self.report.acknowledged += sequence
        return sequence

    async def _tail(self, http: httpx.AsyncClient, url: str) -> str:
        """Tail a stream over SSE until it is closed, counting connection failures."""
        offset, closed, text = "-1", False, ""
        while not closed:
            event_type = data = ""
            with contextlib.suppress(httpx.ReadTimeout):
                try:
                    async with http.stream("GET", url, params={"offset": offset, "live": "sse"}) as response:
                        if response.status_code != 200:
                            self.report.failed[f"live reader: {response.status_code}"] += 1
                            await asyncio.sleep(0.1)
                            continue
                        lines: list[str] = []
                        async for line in response.aiter_lines():
                            if line.startswith("event:"):
                                event_type, lines = line[6:].strip(), []
                            elif line.startswith("data:"):
                                lines.append(line[5:])
                            elif not line and event_type == "data":
                                data, event_type = "\n".join(lines), ""
                            elif not line and event_type == "control":
                                control = json.loads("".join(lines))
                                text, data, event_type = text + data, "", ""
                                offset, closed = control["streamNextOffset"], control.get("streamClosed", False)
                except httpx.HTTPError as error:
                    self.report.failed[f"live reader: {type(error).__name__}"] += 1
        return text

    async def _verify_stream(self, http: httpx.AsyncClient, url: str, count: int) -> None:
        offset, text = "-1", ""
        while True:
            response = await http.get(url, params={"offset": offset})
            assert response.status_code == 200, response.text
            text, offset = text + response.text, response.headers["stream-next-offset"]
            if response.headers.get("stream-up-to-date"):
                break
        self._check_sequence(url, text, count)

    def _check_sequence(self, source: str, text: str, count: int) -> None:
        # One append may be in flight at shutdown, and may be stored without being acknowledged.
        values = [int(line) for line in text.split()]
        if values[:count] != list(range(count)) or values[count:] not in ([], [count]):
            mismatch = next((i for i, value in enumerate(values) if i != value), len(values))
            self.report.mismatches.append(
                f"{source}: {count} acknowledged, {len(values)} stored, first mismatch at {mismatch}"
            )


async def main() -> None:
    load = LoadGenerator(*sys.argv[1:])
    await load.run()
    report = load.report
    print(json.dumps({**vars(report), "failed": dict(report.failed)}), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
