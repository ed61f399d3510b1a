"""Reading clients: live readers, which must see all data once and in order, and polling readers."""

import asyncio
import json
import random
from collections.abc import Sequence
from contextlib import aclosing

from tests.robustness.chaos.monitor import Monitor
from tests.robustness.chaos.writers import PREFIX, Balancer
from tests.support.history.records import START, Op
from tests.support.raw_http import Connection, IncompleteResponseError, NotSentError, Response

IDLE_TIMEOUT_S = 40.0
"""Read timeout in seconds for live reads. The server sends a keep-alive every 15 seconds."""
READ_TIMEOUT_S = 20.0
RETRY_INTERVAL_S = 0.05
POLL_INTERVAL_S = 0.05
RETRYABLE_STATUSES = {429, 503}


class LiveReader:
    """A live reader that follows one stream until it is closed. ``home`` is the index of its preferred node."""

    def __init__(self, name: str, home: int, path: str, balancer: Balancer, monitor: Monitor) -> None:
        self.name = name
        self.home = home
        self.path = path
        self.balancer = balancer
        self.monitor = monitor
        self.offset = START
        self.closed = False
        self.violations: list[str] = []

    async def run(self) -> None:
        while not self.closed and not self.violations:
            index = self.balancer.choose(self.home)
            node = self.balancer.nodes[index]
            connection = node.connect("http")
            try:
                await self._read(connection, node.name)
                if connection.is_draining:
                    self.balancer.avoid(index)
            except NotSentError:
                self.balancer.avoid(index)
                await asyncio.sleep(RETRY_INTERVAL_S)
            except IncompleteResponseError as error:
                self.monitor.record_disconnect(node.name, f"{self.name}: {error}")
                self.balancer.avoid(index)
            finally:
                connection.close()

    async def _read(self, connection: Connection, node: str) -> None:
        raise NotImplementedError

    def _record_delivery(self, op: Op, body: bytes, next_offset: str, *, closed: bool) -> None:
        """Record one delivery in the history and advance the offset."""
        op.body = body.decode()
        op.start = self.offset
        op.next = next_offset
        op.closed = closed
        op.outcome = "acked"
        op.completed_at = self.monitor.now()
        op.sent = op.completed_at
        self.monitor.recorder.add(op)
        self.offset = next_offset
        self.closed = closed

    def _new_op(self, node: str) -> Op:
        return Op(kind="live", path=self.path, client=self.name, node=node, sent=0.0)

    async def _handle_rejection(self, node: str, response: Response) -> None:
        self.monitor.failures[f"live read: {response.status} {response.code} ({node})"] += 1
        if response.status not in RETRYABLE_STATUSES:
            self.violations.append(
                f"{self.name}: live read at {self.offset} returned {response.status}: {response.body!r}"
            )
        await asyncio.sleep(RETRY_INTERVAL_S)


class SseReader(LiveReader):
    """A live reader that uses server-sent events (PROTOCOL 5.8). It records data at the next control event."""

    async def _read(self, connection: Connection, node: str) -> None:
        target = f"{PREFIX}{self.path}?offset={self.offset}&live=sse"
        buffer = pending = b""
        async with aclosing(connection.stream(target, timeout_s=IDLE_TIMEOUT_S)) as chunks:
            async for chunk in chunks:
                if chunk.status != 200:
                    await self._handle_rejection(node, chunk)
                    return
                *events, buffer = (buffer + chunk.body).split(b"\n\n")
                for event in events:
                    name, _, data = event.rpartition(b"\nid:")[0].partition(b"\n")
                    if name == b"event: data":
                        pending += data.removeprefix(b"data:").replace(b"\ndata:", b"\n")
                    elif name == b"event: control":
                        control = json.loads(data.removeprefix(b"data:"))
                        closed = "streamClosed" in control
                        if pending or closed:
                            self._record_delivery(
                                self._new_op(node), pending, control["streamNextOffset"], closed=closed
                            )
                        pending = b""
        if buffer or pending:
            raise IncompleteResponseError("response ended in the middle of an event")


class LongPollReader(LiveReader):
    """A live reader that uses long-polling (PROTOCOL 5.7)."""

    async def _read(self, connection: Connection, node: str) -> None:
        while not self.closed:
            target = f"{PREFIX}{self.path}?offset={self.offset}&live=long-poll"
            response = await connection.request("GET", target, timeout_s=IDLE_TIMEOUT_S)
            if response.status not in {200, 204}:
                await self._handle_rejection(node, response)
                return
            closed = response.closed
            if response.body or closed:
                self._record_delivery(self._new_op(node), response.body, response.offset, closed=closed)
            if connection.is_draining:
                return


class PollingReader:
    """A reader that polls one node for a stream's tail offset, or for the data after the last offset it read."""

    def __init__(
        self, name: str, home: int, paths: Sequence[str], seed: str, balancer: Balancer, monitor: Monitor
    ) -> None:
        self.name = name
        self.node = balancer.nodes[home]
        self.monitor = monitor
        self.violations: list[str] = []
        self._tails = dict.fromkeys(paths, START)
        self._random = random.Random(f"{seed}/{name}")
        self._connection = self.node.connect("http")

    async def run(self, stopped: asyncio.Event) -> None:
        try:
            while not stopped.is_set() and not self.violations:
                await self.poll(self._random.choice(list(self._tails)), head_only=self._random.random() < 0.5)
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self.close()

    def close(self) -> None:
        self._connection.close()

    async def read_all(self, path: str) -> None:
        """Read the whole stream from this node."""
        self._tails[path] = START
        while await self.poll(path, head_only=False):
            pass

    async def poll(self, path: str, *, head_only: bool) -> bool:
        """Send one HEAD or GET request, and return whether another is needed to reach the tail."""
        sent = self.monitor.now()
        start = self._tails[path]
        method, target = ("HEAD", PREFIX + path) if head_only else ("GET", f"{PREFIX}{path}?offset={start}")
        op = Op(kind="read", path=path, client=self.name, node=self.node.name, sent=sent, start=start)
        try:
            response = await self._connection.request(method, target, timeout_s=READ_TIMEOUT_S)
        except NotSentError:
            await asyncio.sleep(RETRY_INTERVAL_S)
            return True
        except IncompleteResponseError as error:
            self.monitor.failures[f"read: {error} ({self.node.name})"] += 1
            return True
        op.completed_at = self.monitor.now()
        self.monitor.recorder.add(op)
        if response.status != 200:
            self.monitor.failures[f"read: {response.status} {response.code} ({self.node.name})"] += 1
            op.outcome = "rejected"
            op.reason = "unavailable" if response.status in RETRYABLE_STATUSES else "other"
            if response.status not in RETRYABLE_STATUSES:
                self.violations.append(f"{self.name}: {method} {target} returned {response.status}: {response.body!r}")
            return response.status in RETRYABLE_STATUSES
        op.outcome = "acked"
        op.next = response.offset
        op.body = response.body.decode()
        op.closed = response.closed
        op.up_to_date = head_only or response.up_to_date
        if head_only:
            op.start = op.next
        else:
            self._tails[path] = response.offset
        return not op.up_to_date
