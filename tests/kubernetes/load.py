"""Idempotent producers that append the numbers 0, 1, 2, ... to one stream each, one number per line.

Usage: ``python load.py FORK-SHARDS STREAM=TARGET...``

If FORK-SHARDS, a shard count, is above 1, each HTTP producer also forks its stream to another shard at intervals.

A target is an HTTP URL or a gRPC address. The token and the CA come from the same environment variables as in the CLI.
The program prints "ready" once it has created the streams. When standard input closes, each producer retries its last
append until it is acknowledged and closes its stream. The program then prints a JSON report.
"""

import asyncio
import itertools
import json
import os
import ssl
import sys
from collections import Counter

import httpx

from durable_streams_client import Client, ProducerConfig, Tls
from durable_streams_proto.slots import SlotMap

PAUSE_S = 0.02
"""Delay between a producer's appends, which leaves CPU time for the cluster."""
APPENDS_PER_FORK = 25
DELIVERY_TIMEOUT_S = 900.0
"""Exceeds the write downtime while shards are added, as the guide requires."""


class LoadGenerator:
    """The producers of one run.

    Attributes:
        acknowledged: The number of acknowledged appends, by stream. Those that a fork inherited count for it too.
        failures: The number of HTTP requests that had to be retried, by error. The SDK hides its retries.
    """

    def __init__(self, token: str, ca: str, slots: SlotMap, started: asyncio.Barrier, stopping: asyncio.Event) -> None:
        self.acknowledged: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self._token = token
        self._ca = ca
        self._slots = slots
        self._started = started
        self._stopping = stopping

    async def produce(self, stream: str, target: str) -> None:
        await (self._produce_http if "://" in target else self._produce_grpc)(stream, target)

    async def _produce_http(self, stream: str, origin: str) -> None:
        url = f"{origin}/v1/stream/{stream}"
        headers = {"authorization": f"Bearer {self._token}", "content-type": "text/plain"}
        tls = ssl.create_default_context(cafile=self._ca)
        async with httpx.AsyncClient(headers=headers, verify=tls, timeout=60) as http:
            (await http.put(url)).raise_for_status()
            await self._started.wait()
            is_last = False
            while not is_last:
                is_last = self._stopping.is_set()
                number = self.acknowledged[stream]
                producer = {"producer-id": "load", "producer-epoch": "0", "producer-seq": str(number)}
                producer["stream-closed"] = json.dumps(is_last)
                await self._send(http, http.build_request("POST", url, headers=producer, content=f"{number}\n"))
                self.acknowledged[stream] += 1
                if self._slots.shard_count > 1 and number % APPENDS_PER_FORK == 0:
                    await self._fork(http, origin, stream)
                await asyncio.sleep(PAUSE_S)

    async def _fork(self, http: httpx.AsyncClient, origin: str, source: str) -> None:
        """Fork ``source`` at its tail, to a path on another shard."""
        paths = (f"{source}/fork-{self.acknowledged[source]}-{attempt}" for attempt in itertools.count())
        fork = next(path for path in paths if self._slots.shard_of(path) != self._slots.shard_of(source))
        headers = {"stream-forked-from": f"/v1/stream/{source}"}
        await self._send(http, http.build_request("PUT", f"{origin}/v1/stream/{fork}", headers=headers))
        self.acknowledged[fork] = self.acknowledged[source]

    async def _send(self, http: httpx.AsyncClient, request: httpx.Request) -> None:
        """Repeat an idempotent request until it succeeds, and count the failures."""
        while failure := await _attempt(http, request):
            self.failures[f"{request.method} {request.url.host}: {failure}"] += 1
            await asyncio.sleep(10 * PAUSE_S)

    async def _produce_grpc(self, stream: str, target: str) -> None:
        async with Client(target, token=self._token, tls=Tls(ca=self._ca)) as client:
            handle = client.stream(stream)
            await handle.create(content_type="text/plain")
            await self._started.wait()
            count = 0
            async with handle.producer(
                "load", config=ProducerConfig(delivery_timeout_s=DELIVERY_TIMEOUT_S)
            ) as producer:
                while not self._stopping.is_set():
                    await producer.append(f"{count}\n")
                    count += 1
                    await asyncio.sleep(PAUSE_S)
            self.acknowledged[stream] = count
            await handle.close()


async def _attempt(http: httpx.AsyncClient, request: httpx.Request) -> str:
    """Send a request once. Return the error, or an empty string if it succeeded."""
    try:
        response = await http.send(request)
    except httpx.HTTPError as error:
        return f"{type(error).__name__}: {error}"
    return "" if response.is_success else f"{response.status_code} {response.text[:200]}"


async def main() -> None:
    slots = SlotMap.even(int(sys.argv[1]))
    targets = dict(argument.split("=") for argument in sys.argv[2:])
    started = asyncio.Barrier(len(targets) + 1)
    stopping = asyncio.Event()
    token = os.environ["DURABLE_STREAMS_TOKEN"]
    ca = os.environ["DURABLE_STREAMS_CA"]
    load = LoadGenerator(token, ca, slots, started, stopping)
    async with asyncio.TaskGroup() as producers:
        for stream, target in targets.items():
            producers.create_task(load.produce(stream, target))
        await started.wait()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        stopping.set()
    print(json.dumps({"acknowledged": load.acknowledged, "failures": load.failures}))


if __name__ == "__main__":
    asyncio.run(main())
