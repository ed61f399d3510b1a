"""Writing clients: idempotent producers, which retry until acknowledged, and plain writers, which never retry."""

import asyncio
import itertools
import random
from collections.abc import Mapping, Sequence

from durable_streams_proto.slots import SlotMap
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.monitor import Monitor
from tests.support.history.records import Op, line
from tests.support.raw_http import Connection, IncompleteResponseError, NotSentError, Response

PREFIX = "/v1/stream/"
CONTENT_TYPE = "text/plain"
PRODUCER_TIMEOUT_S = 3.0
"""Time in seconds that a producer waits for a response before it tries another node."""
PLAIN_TIMEOUT_S = 25.0
"""Timeout in seconds of an append without a producer ID.

It exceeds the 15 s within which a running node responds, so that the writer learns the outcome from the node.
"""
AVOID_S = 0.5
RETRY_INTERVAL_S = 0.02
"""Delay in seconds after an attempt that was rejected or not sent."""
RETRYABLE_STATUSES = {429, 503, 507}


class Balancer:
    """A client-side load balancer. It picks a client's preferred (home) node if healthy, else the next node."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self._avoid_until = [0.0] * len(nodes)

    def choose(self, home: int) -> int:
        now = asyncio.get_running_loop().time()
        order = [(home + step) % len(self.nodes) for step in range(len(self.nodes))]
        return next((index for index in order if self._avoid_until[index] <= now), home)

    def avoid(self, index: int, seconds: float = AVOID_S) -> None:
        """Skip a node temporarily because it refused a connection, timed out, or is draining."""
        self._avoid_until[index] = asyncio.get_running_loop().time() + seconds


class ConnectionSet:
    """One client's connections, one per node."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._connections = [node.connect("http") for node in nodes]

    def __getitem__(self, index: int) -> Connection:
        return self._connections[index]

    def close(self) -> None:
        for connection in self._connections:
            connection.close()


class Writer:
    """Base class of the writing clients."""

    def __init__(
        self, name: str, home: int, paths: Sequence[str], seed: str, balancer: Balancer, monitor: Monitor
    ) -> None:
        self.name = name
        self.home = home
        self.paths = paths
        self.balancer = balancer
        self.monitor = monitor
        self.connections = ConnectionSet(self.balancer.nodes)
        self.violations: list[str] = []
        self._random = random.Random(f"{seed}/{name}")
        self._count = 0

    async def run(self, stopped: asyncio.Event) -> None:
        try:
            while not stopped.is_set() and not self.violations:
                await self._step()
        finally:
            self.connections.close()

    async def _step(self) -> None:
        raise NotImplementedError

    def _new_op(self, path: str, producer: tuple[str, int, int] | None = None) -> Op:
        self._count += 1
        body = line(f"{self.name}-{self._count}")
        op = Op(kind="append", path=path, client=self.name, sent=self.monitor.now(), body=body, producer=producer)
        return self.monitor.recorder.add(op)

    async def _post(self, op: Op, node: int, headers: Mapping[str, str], timeout_s: float) -> Response:
        connection = self.connections[node]
        op.node = op.node or self.balancer.nodes[node].name
        self.monitor.in_flight += 1
        try:
            request_headers = {"content-type": CONTENT_TYPE, **headers}
            response = await connection.request(
                "POST", PREFIX + op.path, request_headers, op.body.encode(), timeout_s=timeout_s
            )
        except NotSentError:
            self.balancer.avoid(node)
            raise
        except IncompleteResponseError as error:
            self.balancer.avoid(node)
            self.monitor.failures[f"{error} ({self.balancer.nodes[node].name})"] += 1
            raise
        finally:
            self.monitor.in_flight -= 1
        if connection.is_draining:
            self.balancer.avoid(node)
        if response.status >= 300:
            self.monitor.failures[f"{response.status} {response.code} ({self.balancer.nodes[node].name})"] += 1
        return response

    def _record_ack(self, op: Op, response: Response, *, duplicate: bool = False) -> None:
        op.outcome = "acked"
        op.next = response.offset
        op.duplicate = duplicate
        op.completed_at = self.monitor.now()
        self.monitor.record_ack(op)


class Producer(Writer):
    """An idempotent producer for one stream. It retries each append, on any node, until it is acknowledged."""

    async def _step(self) -> None:
        path = self.paths[client_number(self.name) % len(self.paths)]
        op = self._new_op(path, (self.name, 0, self._count))
        headers = {"producer-id": self.name, "producer-epoch": "0", "producer-seq": str(self._count - 1)}
        op.producer = (self.name, 0, self._count - 1)
        op.attempts = 0
        while True:
            node = self.balancer.choose(self.home)
            try:
                op.attempts += 1
                response = await self._post(op, node, headers, PRODUCER_TIMEOUT_S)
            except NotSentError:
                op.attempts -= 1
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue
            except IncompleteResponseError:
                continue
            if response.status in {200, 204}:
                self._record_ack(op, response, duplicate=response.status == 204)
                return
            if response.status not in RETRYABLE_STATUSES and response.status != 504:
                self.violations.append(f"batch {op.producer} returned {response.status}: {response.body!r}")
                return
            self.balancer.avoid(node, 0.1)
            await asyncio.sleep(RETRY_INTERVAL_S)


class PlainWriter(Writer):
    """A writer that appends to all streams without a producer ID, and never retries."""

    async def _step(self) -> None:
        op = self._new_op(self._random.choice(self.paths))
        node = self.balancer.choose(self.home)
        try:
            response = await self._post(op, node, {}, PLAIN_TIMEOUT_S)
        except NotSentError:
            self._record_rejection(op)
            await asyncio.sleep(RETRY_INTERVAL_S)
            return
        except IncompleteResponseError:
            return
        if response.status == 204:
            self._record_ack(op, response)
        elif response.status in RETRYABLE_STATUSES:
            self._record_rejection(op)
            self.balancer.avoid(node, 0.1)
            await asyncio.sleep(RETRY_INTERVAL_S)
        elif response.status != 409 or response.code != "outcome_unknown":
            self.violations.append(f"append of {op.body!r} returned {response.status}: {response.body!r}")

    def _record_rejection(self, op: Op) -> None:
        op.outcome = "rejected"
        op.reason = "unavailable"
        op.completed_at = self.monitor.now()


def path_on(slots: SlotMap, shard: int, prefix: str) -> str:
    """Return a path that starts with ``prefix`` and belongs to ``shard``."""
    paths = itertools.chain([prefix], (f"{prefix}.{number}" for number in itertools.count()))
    return next(path for path in paths if slots.shard_of(path) == shard)


def client_number(name: str) -> int:
    """Return the numeric suffix of a client name."""
    return int(name.strip("abcdefghijklmnopqrstuvwxyz") or 0)
