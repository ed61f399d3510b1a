"""The workload of a chaos run: producers, plain writers, live readers and polling readers on every node.

With several shards, it also has SDK clients and clients that fork streams across shards.
"""

import asyncio
from collections.abc import Mapping, Sequence

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.forks import Forker
from tests.robustness.chaos.monitor import Monitor
from tests.robustness.chaos.readers import LiveReader, LongPollReader, PollingReader, SseReader
from tests.robustness.chaos.sdk_clients import SdkPlainWriter, SdkProducer, SdkReader
from tests.robustness.chaos.writers import (
    CONTENT_TYPE,
    PREFIX,
    RETRY_INTERVAL_S,
    Balancer,
    PlainWriter,
    Producer,
    Writer,
    path_on,
)
from tests.support.history.records import Op, line
from tests.support.raw_http import RequestError

PLAIN_WRITERS = 4
FORKERS = 3
STREAMS = 2
"""Minimum number of streams. Every shard has at least one."""
LOCAL_PRODUCER_INTERVAL = 5
"""One of this many producers writes to a stream of its preferred node's own shard. The others are routed."""
BULK_PATH = "chaos/bulk"
BULK_LINE_BYTES = 100_000
FINISH_TIMEOUT_S = 60.0
"""Time in seconds that clients get to finish after the last fault has been healed."""


class Workload:
    """The clients of one run, from stream creation to the final reads."""

    def __init__(self, nodes: Sequence[Node], monitor: Monitor, seed: str, producers: int) -> None:
        """Create the clients. ``nodes`` includes spare nodes that are not members."""
        self.monitor = monitor
        self.violations: list[str] = []
        shards = monitor.slots.shard_count
        self.paths = [path_on(monitor.slots, i % shards, f"chaos/{i}") for i in range(max(STREAMS, shards))]
        self.all_paths = [*self.paths]
        self._bulk_appends = 0
        self._stopped = asyncio.Event()
        self._nodes = nodes
        count = len(nodes)
        self._balancer = Balancer(nodes)
        self._writers: list[Writer | SdkPlainWriter | SdkProducer] = [
            Producer(f"p{i}", i % count, self._producer_paths(i), seed, self._balancer, monitor)
            for i in range(producers)
        ]
        self._writers += [
            PlainWriter(f"w{i}", i % count, self.paths, seed, self._balancer, monitor) for i in range(PLAIN_WRITERS)
        ]
        self._live_readers: list[LiveReader | SdkReader] = []
        for home in range(count):
            for number, path in enumerate(self.paths):
                reader_class = SseReader if (home // shards + number) % 2 else LongPollReader
                self._live_readers.append(reader_class(f"live{home}{number}", home, path, self._balancer, monitor))
        self._pollers = [
            PollingReader(f"poll{home}", home, self.paths, seed, self._balancer, monitor) for home in range(count)
        ]
        self._forkers: list[Forker] = []
        if shards > 1:
            self._forkers = [
                Forker(f"fork{i}", i % count, self.paths, seed, self._balancer, monitor) for i in range(FORKERS)
            ]
            for number, path in enumerate(self.paths):
                self._writers += [
                    SdkProducer(f"sdkp{number}", path, nodes, monitor),
                    SdkPlainWriter(f"sdkw{number}", path, nodes, monitor),
                ]
                self._live_readers.append(SdkReader(f"sdklive{number}", path, nodes, monitor))
            self._writers += self._forkers
        self._tasks: list[asyncio.Task[None]] = []
        self._live_tasks: list[asyncio.Task[None]] = []

    def _producer_paths(self, number: int) -> list[str]:
        """Return the streams from which a producer picks one."""
        home_shard = self._nodes[number % len(self._nodes)].shard
        is_local = number % LOCAL_PRODUCER_INTERVAL == 0
        paths = [path for path in self.paths if (self.monitor.slots.shard_of(path) == home_shard) == is_local]
        return paths or self.paths

    async def start(self, headers: Mapping[str, str], bulk_bytes: int = 0) -> None:
        """Create the streams and start the clients.

        Args:
            headers: Extra headers for creating the streams.
            bulk_bytes: Size of an additional stream that only ``read_all`` reads.
        """
        bulk = [BULK_PATH] if bulk_bytes else []
        for path in (*self.paths, *bulk):
            op = Op(kind="create", path=path, client="creator", sent=self.monitor.now())
            if "stream-ttl" in headers:
                op.ttl_s = float(headers["stream-ttl"])
            await self._retry_until_acked(op, "PUT", {"content-type": CONTENT_TYPE, **headers}, {200, 201})
            op.existed = op.attempts > 1
        self.all_paths += bulk
        for _ in range(bulk_bytes // BULK_LINE_BYTES):
            await self.append_bulk(BULK_LINE_BYTES)
        self._tasks = [asyncio.create_task(client.run(self._stopped), name=client.name) for client in self._writers]
        self._tasks += [asyncio.create_task(client.run(self._stopped), name=client.name) for client in self._pollers]
        self._live_tasks = [asyncio.create_task(client.run(), name=client.name) for client in self._live_readers]

    async def append_bulk(self, size: int, first_node: int = 0) -> int:
        """Append ``size`` bytes to the bulk stream, and return the number of attempts."""
        number = self._bulk_appends
        self._bulk_appends += 1
        op = Op(
            kind="append", path=BULK_PATH, client="bulk", sent=self.monitor.now(), body=line(f"bulk-{number}", size)
        )
        op.producer = ("bulk", 0, number)
        producer_headers = {"producer-id": "bulk", "producer-epoch": "0", "producer-seq": str(number)}
        headers = {"content-type": CONTENT_TYPE, **producer_headers}
        await self._retry_until_acked(op, "POST", headers, {200, 204}, first_node)
        op.duplicate = op.attempts > 1
        return op.attempts

    async def wait_routable(self) -> None:
        """Wait until every node serves every stream. The other clients hide a stuck link by avoiding its node."""
        for home, node in enumerate(self._nodes):
            poller = PollingReader(f"probe{home}", home, self.paths, "", self._balancer, self.monitor)
            try:
                async with asyncio.timeout(FINISH_TIMEOUT_S):
                    for path in self.paths:
                        while await poller.poll(path, head_only=True):
                            pass
            except TimeoutError:
                raise AssertionError(f"{node.name} did not serve all shards within {FINISH_TIMEOUT_S:g} s") from None
            finally:
                poller.close()
            self.violations += poller.violations

    async def finish(self) -> None:
        """Stop the clients, close the streams, and read them on every node. All faults must have been healed."""
        self._stopped.set()
        await self._join(self._tasks, "did not stop")
        for path in self.all_paths:
            op = Op(kind="append", path=path, client="closer", sent=self.monitor.now(), closes=True)
            await self._retry_until_acked(op, "POST", {"stream-closed": "true"}, {204})
        await self._join(self._live_tasks, "did not see its stream close")
        for node in self._nodes:
            if node.running:
                await self.read_all(node)
        await asyncio.gather(*(forker.check_pins_released() for forker in self._forkers))
        self.violations += self.client_violations()

    async def read_all(self, node: Node) -> None:
        """Read every stream on one node, from the start to the current tail."""
        poller = PollingReader(
            f"all-{node.name}", self._nodes.index(node), self.all_paths, "", self._balancer, self.monitor
        )
        for path in self.all_paths:
            await asyncio.wait_for(poller.read_all(path), FINISH_TIMEOUT_S)
        self.violations += [f"{node.name}: {violation}" for violation in poller.violations]

    async def cancel(self) -> None:
        """Cancel all clients."""
        tasks = [*self._tasks, *self._live_tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def check_running(self) -> None:
        """Raise an error if a client has stopped prematurely."""
        for task in (*self._tasks, *self._live_tasks):
            if task.done():
                task.result()
                raise AssertionError(f"{task.get_name()} stopped prematurely: {self.client_violations()}")

    def client_violations(self) -> list[str]:
        """Return the violations that the clients have found so far."""
        groups = (self._writers, self._live_readers, self._pollers)
        return [violation for group in groups for client in group for violation in client.violations]

    async def _join(self, tasks: list[asyncio.Task[None]], timeout_message: str) -> None:
        done, pending = await asyncio.wait(tasks, timeout=FINISH_TIMEOUT_S)
        self.violations += [f"{task.get_name()} {timeout_message}" for task in pending]
        for task in pending:
            task.cancel()
        for task in done:
            task.result()

    async def _retry_until_acked(
        self, op: Op, method: str, headers: Mapping[str, str], expected_statuses: set[int], first_node: int = 0
    ) -> None:
        """Retry an idempotent operation on the nodes in rotation until it succeeds."""
        self.monitor.recorder.add(op)
        op.attempts = 0
        async with asyncio.timeout(FINISH_TIMEOUT_S):
            while True:
                node = self._nodes[(first_node + op.attempts) % len(self._nodes)]
                connection = node.connect("http")
                op.attempts += 1
                try:
                    body = op.body.encode()
                    response = await connection.request(method, PREFIX + op.path, dict(headers), body, timeout_s=20.0)
                except RequestError:
                    await asyncio.sleep(RETRY_INTERVAL_S)
                    continue
                finally:
                    connection.close()
                if response.status in expected_statuses:
                    op.outcome = "acked"
                    op.next = response.offset
                    op.completed_at = self.monitor.now()
                    return
                if response.status not in {429, 503, 504}:
                    raise AssertionError(f"{method} {op.path}: {response.status} {response.body!r}")
                await asyncio.sleep(RETRY_INTERVAL_S)
