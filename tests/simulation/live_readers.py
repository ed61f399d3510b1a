"""Live readers, which use either the stream service directly or the HTTP application's SSE endpoint."""

import asyncio
import json
import re
from collections.abc import MutableMapping
from random import Random
from typing import TYPE_CHECKING, Any

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.offsets import parse
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.simulation.access import READER_TOKEN
from tests.simulation.node import BrokenConnection, NodeProcess
from tests.support.history.records import START, Op

if TYPE_CHECKING:
    from tests.simulation.world import World

EVENT = re.compile(rb"event: (data|control)\n((?:data:.*\n)+)id:.*\n\n")
CONNECTION_S = 8.0
"""Time in seconds after which a reader disconnects and picks a node again."""
RECHECK_S = 0.02


class LiveReader:
    """A live reader that resumes from its offset on a random node whenever its connection ends."""

    def __init__(self, world: World, number: int, random: Random, path: str) -> None:
        self.sse = random.random() < 0.5
        self.world = world
        self.name = f"r{number}"
        self.random = random
        self.path = path
        self.offset = START
        self.done = False

    async def run(self) -> None:
        while not self.done:
            process = self.random.choice(self.world.nodes).serving
            if process is None:
                await asyncio.sleep(0.05)
                continue
            try:
                follow = self.follow_sse if self.sse else self.follow
                await process.request(lambda: follow(process), 0.0003, 0.0003)  # noqa: B023
                await asyncio.sleep(0.01)
            except BrokenConnection, ClusterError:
                self.world.coverage["live read reconnected"] += 1
                await asyncio.sleep(self.random.uniform(0.01, 0.2))

    async def follow(self, process: NodeProcess) -> None:
        """Follow the stream in the node's process as the live read handler does: watch, read, wait."""
        await process.connect(READER_TOKEN).admit(pb.FollowStart(path=self.path))
        streams = process.router
        is_local = process.node.cluster is self.world.cluster_of(self.path)
        deadline_s = self.world.loop.now_s + CONNECTION_S
        may_have_data = True
        woken = False
        with streams.watch(self.path) as watch:
            while not self.done and self.world.loop.now_s < deadline_s and not process.core.grpc_handlers.draining:
                start = parse(self.offset) if self.offset != START else OffsetSentinel.START
                page = await streams.read(self.path, start, linearizable=not woken)
                if not isinstance(page, Page):
                    may_have_data = woken = await watch.wait(0.5)
                    continue
                # A read from another shard can overtake the notification.
                if is_local and page.bodies and not may_have_data and not watch.has_changed:
                    self.world.violations.append(f"{self.path} grew on {process.node.name} without waking {self.name}")
                if page.bodies or page.closed:
                    self.deliver(b"".join(page.bodies), str(page.next), closed=page.closed)
                if page.up_to_date:
                    # After a wakeup without data, read again soon: the data may become visible just after this read.
                    may_have_data = woken = await watch.wait(RECHECK_S if woken and not page.bodies else 1.0)

    async def follow_sse(self, process: NodeProcess) -> None:
        """Follow the stream with one SSE request. The response arrives without network delay."""
        buffer = bytearray()
        disconnected: asyncio.Future[None] = self.world.loop.create_future()
        self.world.loop.call_later(CONNECTION_S, lambda: disconnected.done() or disconnected.set_result(None))
        query = f"offset={self.offset if self.offset != START else -1}&live=sse".encode()
        path = f"/v1/stream/{self.path}"
        scope = {"type": "http", "method": "GET", "path": path, "raw_path": path.encode(), "query_string": query}

        async def receive() -> MutableMapping[str, Any]:
            await disconnected
            return {"type": "http.disconnect"}

        async def send(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                self.world.coverage["live read by SSE"] += message["status"] == 200
            elif not self.done:
                buffer.extend(message["body"])
                self._parse_events(buffer)

        headers = [(b"authorization", f"Bearer {READER_TOKEN}".encode())]
        await process.http({**scope, "headers": headers, "client": (self.name, 1)}, receive, send)

    def _parse_events(self, buffer: bytearray) -> None:
        data = b""
        for kind, lines in EVENT.findall(buffer):
            text = b"\n".join(line[5:].removeprefix(b" ") for line in lines.split(b"\n")[:-1])
            if kind == b"data":
                data += text
                continue
            control = json.loads(text)
            if data or control.get("streamClosed"):
                self.deliver(data, control["streamNextOffset"], closed=control.get("streamClosed", False))
            data = b""
        buffer.clear()

    def deliver(self, body: bytes, next_offset: str, *, closed: bool) -> None:
        now = self.world.now()
        op = Op(kind="live", path=self.path, client=self.name, sent=now, completed_at=now, outcome="acked")
        op.body = body.decode()
        op.start = self.offset
        op.next = next_offset
        op.closed = closed
        self.offset = op.next
        self.done = closed
        self.world.history.add(op)

    def finish(self) -> None:
        """Record a final, empty delivery, which tells the checker that the reader must have received everything."""
        if self.done:
            return
        self.done = True
        now = self.world.now()
        op = Op(kind="live", path=self.path, client=self.name, sent=now, completed_at=now, outcome="acked", last=True)
        op.start = op.next = self.offset
        self.world.history.add(op)
