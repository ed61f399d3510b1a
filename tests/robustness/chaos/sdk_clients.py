"""Clients that use the SDK over gRPC, with its own discovery, routing and retries."""

import asyncio
from collections.abc import Sequence

from durable_streams_client import (
    AppendResult,
    Client,
    DurableStreamError,
    OutcomeUnknownError,
    OverloadedError,
    Stream,
    UnavailableError,
)
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.monitor import Monitor
from tests.robustness.chaos.writers import CONTENT_TYPE
from tests.support.history.records import START, Op, line

PIPELINED_BATCHES = 4


class SdkClient:
    """Base class of the SDK clients of one stream. Any error that a subclass does not expect is a violation."""

    def __init__(self, name: str, path: str, nodes: Sequence[Node], monitor: Monitor) -> None:
        self.name = name
        self.path = path
        self.monitor = monitor
        self.violations: list[str] = []
        # The targets belong to other shards, so the client must discover the stream's shard or be routed.
        shard = monitor.slots.shard_of(path)
        self._targets = [f"{node.host}:{node.ports['grpc']}" for node in nodes if node.shard != shard]
        self._count = 0

    async def run(self, stopped: asyncio.Event | None = None) -> None:
        async with Client(self._targets) as client:
            try:
                await self._run(client.stream(self.path, content_type=CONTENT_TYPE), stopped or asyncio.Event())
            except DurableStreamError as error:
                self.violations.append(f"{self.name} at {self.monitor.now():.3f} s: {error!r}")

    async def _run(self, stream: Stream, stopped: asyncio.Event) -> None:
        raise NotImplementedError

    def _new_append(self) -> Op:
        self._count += 1
        body = line(f"{self.name}-{self._count}")
        op = Op(kind="append", path=self.path, client=self.name, sent=self.monitor.now(), body=body)
        return self.monitor.recorder.add(op)

    def _record_ack(self, op: Op, result: AppendResult) -> None:
        op.outcome = "acked"
        op.next = result.next_offset
        op.completed_at = self.monitor.now()
        self.monitor.record_ack(op)


class SdkProducer(SdkClient):
    """An idempotent producer with several batches in flight.

    The history does not order concurrent appends, so the producer reads the stream at the end and checks its own order.
    """

    async def _run(self, stream: Stream, stopped: asyncio.Event) -> None:
        sent: list[str] = []
        async with stream.producer(self.name) as producer:
            while not stopped.is_set():
                ops = [self._new_append() for _ in range(PIPELINED_BATCHES)]
                sent += [op.body for op in ops]
                acks = [await producer.append_batch(op.body) for op in ops]
                for op, ack in zip(ops, acks, strict=True):
                    self._record_ack(op, await ack)
        content = b"".join((await stream.read_all()).bodies).decode()
        stored = [text for text in content.splitlines(keepends=True) if text.startswith(f"{self.name}-")]
        if stored != sent:
            self.violations.append(f"{self.name}: the {len(stored)} stored batches differ from the {len(sent)} sent")


class SdkPlainWriter(SdkClient):
    """A writer without a producer ID. The SDK may retry only attempts that certainly had no effect."""

    async def _run(self, stream: Stream, stopped: asyncio.Event) -> None:
        while not stopped.is_set():
            op = self._new_append()
            try:
                self._record_ack(op, await stream.append(op.body))
            except OutcomeUnknownError:
                self.monitor.failures[f"outcome unknown ({self.name})"] += 1
            except UnavailableError, OverloadedError:
                self.monitor.failures[f"unavailable ({self.name})"] += 1
                op.outcome = "rejected"
                op.reason = "unavailable"
                op.completed_at = self.monitor.now()


class SdkReader(SdkClient):
    """A consumer that follows its stream until it is closed."""

    async def _run(self, stream: Stream, stopped: asyncio.Event) -> None:
        start = START
        async with stream.consume() as consumer:
            async for page in consumer:
                now = self.monitor.now()
                op = Op(kind="live", path=self.path, client=self.name, sent=now, completed_at=now, outcome="acked")
                op.body = b"".join(page.bodies).decode()
                op.closed = page.closed
                op.start = start
                op.next = page.next_offset
                start = page.next_offset
                self.monitor.recorder.add(op)
