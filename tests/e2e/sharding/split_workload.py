"""Clients that keep running while their deployment is split, and the checks of what they have seen."""

import asyncio
from collections.abc import Mapping
from itertools import count

from durable_streams_client import Client, ProducerConfig, Stream, WriterLease
from durable_streams_proto.slots import SlotMap
from tests.support.server_process import READY_TIMEOUT_S

MAX_SHARDS = 4
PREFIX = "chats/"
SUBSCRIPTION = "jobs"
BURST_RECORDS = 3
BURST_INTERVAL_S = 1.0
PRODUCER_CONFIG = ProducerConfig(batch_records=1, delivery_timeout_s=600)
"""Every record is a full batch, so that producers pipeline. The timeout allows for a slow machine."""


def paths_on_all_shards(prefix: str) -> list[str]:
    """Return one path on each of ``MAX_SHARDS`` shards."""
    slots = SlotMap.even(MAX_SHARDS)
    return [
        next(path for number in count() if slots.shard_of(path := f"{prefix}-{number}") == shard)
        for shard in range(MAX_SHARDS)
    ]


class Workload:
    """A producer with a lease and a live reader for each client and shard, and a worker with a stream on each shard.

    Each producer appends 0, 1, 2 and so on. Nothing here retries, so any error that the SDK raises fails the test.

    Attributes:
        produced: The records that were passed to the producer of each path.
    """

    def __init__(self, clients: Mapping[str, Client], tasks: asyncio.TaskGroup) -> None:
        self._clients = clients
        self._tasks = tasks
        self.produced: dict[str, list[int]] = {}
        self._read: dict[str, list[int]] = {}
        self._processed = {path: list[int]() for path in paths_on_all_shards(f"{PREFIX}jobs/job")}
        self._is_stopping = False
        self._stream_tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        first = next(iter(self._clients.values()))
        await first.subscription(SUBSCRIPTION).create(f"{PREFIX}jobs/*")
        self._worker = self._tasks.create_task(self._work(first))
        for name, client in {**self._clients, "jobs/job": first}.items():
            for path in paths_on_all_shards(PREFIX + name):
                stream = client.stream(path, content_type="application/json")
                await stream.create()
                self.produced[path] = []
                self._read[path] = []
                self._stream_tasks += map(self._tasks.create_task, (self._produce(stream), self._consume(stream)))

    async def wait_for_progress(self) -> None:
        """Wait until the readers and the worker have received a record of each path that is produced from now on."""
        counts = {path: len(records) + 1 for path, records in self.produced.items()}
        await self._wait_for_records(counts)

    async def finish(self) -> None:
        """Close the streams, and check that every record was received once and in order."""
        self._is_stopping = True
        await asyncio.gather(*self._stream_tasks)
        await self._wait_for_records({path: len(records) for path, records in self.produced.items()})
        self._worker.cancel()
        assert self._read == self.produced
        assert self._processed == {path: self.produced[path] for path in self._processed}
        for client in self._clients.values():
            assert [stream.path async for stream in client.list(PREFIX)] == sorted(self.produced)
            assert {path: (await client.stream(path).read_all()).json() for path in self.produced} == self.produced

    async def _wait_for_records(self, counts: Mapping[str, int]) -> None:
        now_s = asyncio.get_running_loop().time
        for name, received in (("reader", self._read), ("worker", self._processed)):
            deadline_s = now_s() + READY_TIMEOUT_S
            while lagging := [path for path in received if len(received[path]) < counts[path]]:
                assert now_s() < deadline_s, f"the {name} of {lagging} has not caught up"
                await asyncio.sleep(0.05)

    async def _produce(self, stream: Stream) -> None:
        records = self.produced[stream.path]
        async with stream.producer("writer", config=PRODUCER_CONFIG, lease=WriterLease(15, "expired")) as producer:
            while not self._is_stopping:
                # The worker commits each record separately, so it would never catch up on a slow machine.
                backlog = len(records) - len(self._processed.get(stream.path, records))
                for _ in range(BURST_RECORDS - backlog):
                    records.append(len(records))
                    await producer.append(records[-1])
                await producer.flush()
                await asyncio.sleep(BURST_INTERVAL_S)
            await producer.close_stream()

    async def _consume(self, stream: Stream) -> None:
        async with stream.consume() as pages:
            async for page in pages:
                self._read[stream.path] += page.json()

    async def _work(self, client: Client) -> None:
        async with client.subscription(SUBSCRIPTION).worker() as worker:
            async for work in worker:
                self._processed[work.path] += work.json()
