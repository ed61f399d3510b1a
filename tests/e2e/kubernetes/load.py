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
class Told:
    """The result of a load run."""

    acknowledged: int = 0
    failed: collections.Counter[str] = field(default_factory=collections.Counter)
    mismatches: list[str] = field(default_factory=list)
    max_latency_s: float = 0.0
    """The highest latency of any request."""


class Load:
    """The writers and the reader of a load run."""

    def __init__(self, name: str, gateway: str, nodes: str, direct: str) -> None:
        self._name = name
        self._url = f"{gateway}/v1/stream/{name}"
        self._direct = f"{direct}/v1/stream/{name}"
        self._nodes = nodes
        self._stopping = asyncio.Event()
        self.told = Told()

    async def run(self) -> None:
        async with httpx.AsyncClient(timeout=60) as http:
            for number in range(WRITERS):
                created = await http.put(f"{self._url}/{number}", headers=TEXT)
                assert created.status_code == 201, created.text
            print("ready", flush=True)
            reader = asyncio.create_task(self._read(http, f"{self._url}/0"))
            writers = [self._write(http, number) for number in range(WRITERS)]
            counts = await asyncio.gather(self._produce(), *writers, self._wait())
            for number, count in enumerate(counts[1:-1]):
                await self._compare(http, f"{self._url}/{number}", count)
            await self._compare(http, f"{self._url}/sdk", counts[0])
            closed = await http.post(f"{self._url}/0", headers=TEXT | {"stream-closed": "true"})
            assert closed.status_code == 204, closed.text
            self._expect("live reader", await reader, counts[1])

    async def _wait(self) -> None:
        await asyncio.to_thread(sys.stdin.read)
        self._stopping.set()

    async def _write(self, http: httpx.AsyncClient, number: int) -> int:
        sequence = 0
        url = self._direct if number % 2 else self._url
        while not self._stopping.is_set():
            headers = TEXT | {"producer-id": f"w{number}", "producer-epoch": "0", "producer-seq": str(sequence)}
            begun = time.monotonic()
            try:
                answer = await http.post(f"{url}/{number}", headers=headers, content=f"{sequence}\n")
                good = answer.status_code in (200, 204)
                what = "" if good else f"{answer.status_code} {answer.text[:200]}"
            except httpx.HTTPError as error:
                good, what = False, f"{type(error).__name__}: {error}"
            self.told.max_latency_s = max(self.told.max_latency_s, time.monotonic() - begun)
            if good:
                sequence += 1
                self.told.acknowledged += 1
            else:
                self.told.failed[what] += 1
            await asyncio.sleep(PAUSE_S)
        return sequence

    async def _produce(self) -> int:
        sequence = 0
        async with Client(self._nodes) as client:
            stream = client.stream(f"{self._name}/sdk")
            await stream.create(content_type="text/plain")
            async with stream.producer("sdk") as producer:
                while not self._stopping.is_set():
                    await producer.append(f"{sequence}\n".encode())
                    sequence += 1
                    await asyncio.sleep(PAUSE_S / 4)
        self.told.acknowledged += sequence
        return sequence

    async def _read(self, http: httpx.AsyncClient, url: str) -> str:
        """Tail a stream over SSE until it is closed, counting connection failures."""
        offset, closed, text = "-1", False, ""
        while not closed:
            kind = data = ""
            with contextlib.suppress(httpx.ReadTimeout):
                try:
                    async with http.stream("GET", url, params={"offset": offset, "live": "sse"}) as answer:
                        if answer.status_code != 200:
                            self.told.failed[f"live reader: {answer.status_code}"] += 1
                            await asyncio.sleep(0.1)
                            continue
                        lines: list[str] = []
                        async for line in answer.aiter_lines():
                            if line.startswith("event:"):
                                kind, lines = line[6:].strip(), []
                            elif line.startswith("data:"):
                                lines.append(line[5:])
                            elif not line and kind == "data":
                                data, kind = "\n".join(lines), ""
                            elif not line and kind == "control":
                                control = json.loads("".join(lines))
                                text, data, kind = text + data, "", ""
                                offset, closed = control["streamNextOffset"], control.get("streamClosed", False)
                except httpx.HTTPError as error:
                    self.told.failed[f"live reader: {type(error).__name__}"] += 1
        return text

    async def _compare(self, http: httpx.AsyncClient, url: str, count: int) -> None:
        offset, text = "-1", ""
        while True:
            answer = await http.get(url, params={"offset": offset})
            assert answer.status_code == 200, answer.text
            text, offset = text + answer.text, answer.headers["stream-next-offset"]
            if answer.headers.get("stream-up-to-date"):
                break
        self._expect(url, text, count)

    def _expect(self, who: str, text: str, count: int) -> None:
        # One append may be in flight at shutdown, and may be stored without being acknowledged.
        found = [int(line) for line in text.split()]
        if found[:count] != list(range(count)) or found[count:] not in ([], [count]):
            strange = next((i for i, each in enumerate(found) if i != each), len(found))
            self.told.mismatches.append(
                f"{who}: {count} acknowledged, {len(found)} stored, first mismatch at {strange}"
            )


async def main() -> None:
    load = Load(*sys.argv[1:])
    await load.run()
    told = load.told
    print(json.dumps({**vars(told), "failed": dict(told.failed)}), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
