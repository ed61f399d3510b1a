"""Simulated clients that write and read through any node and record a history for the checker."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING, Any

from durable_streams_cluster.api.interface import BadOffset, OffsetGone, OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError, Forbidden, OutcomeUnknown, Unauthenticated
from durable_streams_cluster.streams import outcomes
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork, Producer
from durable_streams_cluster.streams.offsets import Offset, parse
from tests.simulation.access import CLIENT_TOKEN, AuthorizedStreams
from tests.simulation.node import BrokenConnection, NodeProcess
from tests.support.history.records import START, Op, line

if TYPE_CHECKING:
    from tests.simulation.world import World

StreamCall = Callable[[AuthorizedStreams], Awaitable[Any]]
TEXT = "text/plain"
PLAIN_PATHS = tuple(f"s{number}" for number in range(5))
RECREATED_PATHS = ("again0", "again1")
TTL_PATHS = {"ttl1": 1, "ttl2": 2, "ttl3": 3}
"""TTL in seconds of each stream that has one, by path."""
CLOSABLE_PATHS = tuple(f"c{number}" for number in range(4))
RETRY_TIMEOUT_S = 20.0
REJECTION_REASONS: dict[type, str] = {
    outcomes.NotFound: "gone",
    outcomes.SoftDeleted: "gone",
    outcomes.StreamClosed: "closed",
    outcomes.ConfigMismatch: "exists",
    outcomes.ProducerGap: "gap",
    outcomes.ProducerFenced: "fenced",
    outcomes.ForkSourceMissing: "source",
    outcomes.ForkSourceDeleted: "source",
    OffsetGone: "offset",
    BadOffset: "offset",
}


class Client:
    """A client that performs random operations in sequence, mostly through one preferred node."""

    token = CLIENT_TOKEN
    pipeline_gaps_s: tuple[float, ...] = (1e-6, 0.003, 0.02)
    """The possible intervals between the batches of a pipeline."""

    def __init__(self, world: World, number: int, random: Random) -> None:
        self.world = world
        self.name = f"w{number}"
        self.random = random
        self.preferred_node = random.choice(world.nodes)
        self.pause_s = random.choice((0.1, 0.2, 0.4))
        self.count = 0
        self.tail_offsets: dict[str, str] = {}
        """Last observed tail offset, by path."""
        self.producers: dict[str, tuple[int, int]] = {}
        """Producer epoch and next sequence number, by path."""
        self.timeout_s = random.choice((1.0, 2.0, 4.0, 15.0))

    async def run(self) -> None:
        actions: list[tuple[Callable[[], Awaitable[None]], int]] = [
            (self.append, 15),
            (self.burst, 10),
            (self.produce, 25),
            (self.pipeline, 6),
            (self.read, 25),
            (self.create, 8),
            (self.delete, 3),
            (self.close, 1),
            (self.fork, 2),
        ]
        operations, weights = zip(*actions, strict=True)
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(1 / self.pause_s) * self.world.throttle_factor())
            await self.world.clients_enabled.wait()
            await self.random.choices(operations, weights)[0]()

    async def finish(self) -> None:
        """Make the checks that the history does not cover, after all faults are healed and ``run`` has returned."""

    # ------------------------------------------------------------------------------------------------------ requests

    def pick_process(self) -> NodeProcess | None:
        if self.preferred_node not in self.world.nodes:
            self.preferred_node = self.random.choice(self.world.nodes)
        node = self.preferred_node if self.random.random() < 0.7 else self.random.choice(self.world.nodes)
        return node.serving

    async def send_once(self, call: StreamCall, process: NodeProcess | None, delay_s: float = 0.0) -> Any:
        """Send one request to one node. Raise ``BrokenConnection`` on a timeout or crash: the outcome is unknown."""
        if process is None:
            raise ConnectionRefusedError
        response_delay_s = self.random.uniform(0.0001, 0.001)
        response = process.request(lambda: call(process.connect(self.token)), 0.0003 + delay_s, response_delay_s)
        timer = self.world.loop.call_later(self.timeout_s, _time_out, response)
        try:
            return await response
        except (Unauthenticated, Forbidden) as error:
            self.world.violations.append(f"{process.node.name} refused the token of {self.name}: {error}")
            raise
        finally:
            timer.cancel()

    async def retry_until_response(self, call: StreamCall) -> Any:
        """Retry a request until it gets a response. It may be applied twice, and is not recorded in the history."""
        while True:
            try:
                return await self.send_once(call, self.pick_process())
            except BrokenConnection, ConnectionRefusedError, ClusterError:
                await asyncio.sleep(self.random.uniform(0.02, 0.3))

    def begin_op(self, kind: Any, path: str, **fields: Any) -> Op:
        op = Op(kind=kind, path=path, client=self.name, sent=self.world.now(), **fields)
        return self.world.history.add(op)

    async def execute(self, op: Op, call: StreamCall, *, retry: bool = False, maybe_applied: bool = False) -> Any:
        """Send a request, record its outcome in ``op``, and return the response, or None if there was none.

        Args:
            op: The history record to complete.
            call: The call to make on the node.
            retry: Retry failed attempts for up to ``RETRY_TIMEOUT_S``.
            maybe_applied: An earlier attempt may already have been applied.
        """
        deadline_s = self.world.loop.now_s + RETRY_TIMEOUT_S
        while True:
            process = self.pick_process()
            op.node = op.node or (process.node.name if process is not None else "")
            try:
                outcome = await self.send_once(call, process)
            except BrokenConnection, OutcomeUnknown:
                maybe_applied = True
            except (ConnectionRefusedError, ClusterError) as error:
                self.world.coverage["request rejected"] += isinstance(error, ClusterError)
            else:
                self.record_response(op, outcome, maybe_applied=maybe_applied)
                return outcome
            if not retry or self.world.loop.now_s > deadline_s:
                op.completed_at = self.world.now()
                op.outcome, op.reason = ("unknown", "") if maybe_applied else ("rejected", "unavailable")
                self.world.coverage["unknown outcome"] += maybe_applied
                return None
            op.attempts += 1
            await asyncio.sleep(self.random.uniform(0.02, 0.3))

    def record_response(self, op: Op, outcome: Any, *, maybe_applied: bool = False) -> None:
        """Record a response in ``op``."""
        op.completed_at = self.world.now()
        match outcome:
            case outcomes.Created(existed=existed, next_offset=next_offset):
                op.outcome = "acked"
                op.existed = existed
                op.next = str(next_offset)
            case outcomes.Appended(next_offset=next_offset, duplicate=duplicate):
                op.outcome = "acked"
                op.duplicate = duplicate
                op.next = str(next_offset)
            case outcomes.Deleted():
                op.outcome = "acked"
            case Page():
                op.outcome = "acked"
                op.next = str(outcome.next)
                op.start = str(outcome.start)
                op.body = b"".join(outcome.bodies).decode()
                op.up_to_date = outcome.up_to_date
                op.closed = outcome.closed
            case _:
                op.outcome = "rejected"
                op.reason = REJECTION_REASONS.get(type(outcome), "other")  # type: ignore[assignment]
                if maybe_applied:
                    op.outcome = "unknown"
                    op.reason = ""
        if op.outcome == "acked":
            self.world.acked += op.kind != "read"
            if op.next:
                self.tail_offsets[op.path] = op.next
        elif op.reason == "gone":
            self.tail_offsets.pop(op.path, None)
            self.world.coverage["stream expired"] += op.path in TTL_PATHS

    # ------------------------------------------------------------------------------------------------------- actions

    def next_body(self) -> str:
        self.count += 1
        size = self.random.choice((0, 0, 30, 200))
        lines = self.random.choice((1, 1, 1, 3))
        return "".join(line(f"{self.name}-{self.count}.{number}", size) for number in range(lines))

    def pick_path(self) -> str:
        return self.random.choice(
            (
                *PLAIN_PATHS,
                *PLAIN_PATHS,
                *RECREATED_PATHS,
                *TTL_PATHS,
                *CLOSABLE_PATHS[self.world.closed_count :][:1],
                *self.world.forks[-2:],
            )
        )

    async def append(self) -> None:
        """Append without a producer, and therefore without retries."""
        await self.append_to(self.pick_path())

    async def append_to(self, path: str) -> None:
        op = self.begin_op("append", path, body=self.next_body())
        command = Append(op.path, TEXT, op.body.encode(), False, None, None)
        await self.execute(op, lambda streams: streams.submit(command))

    async def burst(self) -> None:
        """Send several concurrent appends in no particular order, as independent clients would."""
        paths = [self.pick_path() for _ in range(self.random.randint(3, 12))]
        await asyncio.gather(*(self.append_to(path) for path in paths))

    def next_batch(self, path: str) -> tuple[Op, Append]:
        epoch, seq = self.producers.get(path, (0, 0))
        self.producers[path] = epoch, seq + 1
        op = self.begin_op("append", path, body=self.next_body(), producer=(self.name, epoch, seq))
        return op, Append(path, TEXT, op.body.encode(), False, None, Producer(self.name, epoch, seq))

    async def produce(self) -> None:
        op, command = self.next_batch(self.pick_path())
        await self.execute(op, lambda streams: streams.submit(command), retry=True)
        self.update_producer(op)

    def update_producer(self, op: Op) -> None:
        """After a failed batch, start a new producer epoch, or reset the producer if the stream is gone."""
        assert op.producer is not None
        if op.outcome == "acked":
            return
        epoch, _ = self.producers.get(op.path, (0, 0))
        if op.reason == "gone":
            self.producers.pop(op.path, None)
        elif op.reason != "closed":
            self.producers[op.path] = epoch + 1, 0

    async def pipeline(self) -> None:
        """Pipeline several producer batches to one node, which must preserve their order."""
        path = self.random.choice(PLAIN_PATHS)
        process = self.pick_process()
        batches = [self.next_batch(path) for _ in range(self.random.randint(2, 5))]
        gap_s = self.random.choice(self.pipeline_gaps_s)
        results = await asyncio.gather(
            *(
                self.send_once(lambda streams, command=command: streams.submit(command), process, number * gap_s)  # type: ignore[misc]
                for number, (op, command) in enumerate(batches)
            ),
            return_exceptions=True,
        )
        in_order = True
        for (op, command), result in zip(batches, results, strict=True):
            if isinstance(result, BaseException) and not isinstance(
                result, BrokenConnection | ConnectionRefusedError | ClusterError
            ):
                raise result
            if isinstance(result, outcomes.Appended):
                self.record_response(op, result)
                continue
            if isinstance(result, outcomes.ProducerGap) and in_order and op is not batches[0][0]:
                self.world.violations.append(f"{path}: pipelined batch {op.producer} overtook its predecessor")
            in_order = False
            if isinstance(result, outcomes.NotFound | outcomes.SoftDeleted):
                self.record_response(op, result)
                self.update_producer(op)
                continue
            if op.producer is not None and op.producer[1] != self.producers.get(path, (0, 0))[0]:
                op.completed_at = (
                    self.world.now()
                )  # An earlier batch was abandoned, so this one can never be in sequence.
                is_unknown = isinstance(result, BrokenConnection | OutcomeUnknown)
                op.outcome, op.reason = ("unknown", "") if is_unknown else ("rejected", "unavailable")
                continue
            op.attempts += 1
            maybe_applied = isinstance(result, BrokenConnection | OutcomeUnknown)
            await self.execute(
                op, lambda streams, command=command: streams.submit(command), retry=True, maybe_applied=maybe_applied
            )  # type: ignore[misc]
            self.update_producer(op)

    async def read(self) -> None:
        path = self.pick_path()
        offset = self.tail_offsets.get(path, START) if self.random.random() < 0.8 else START
        await self.read_from(path, offset)

    async def read_from(self, path: str, offset: str) -> None:
        start: Offset | OffsetSentinel = parse(offset) if offset != START else OffsetSentinel.START
        op = self.begin_op("read", path, start=offset)
        await self.execute(op, lambda streams: streams.read(path, start), retry=True)
        if op.outcome == "acked" and op.start == START and path in PLAIN_PATHS:
            self.world.fork_offsets.setdefault(path, []).append(op.next)

    async def create(self) -> None:
        path = self.random.choice((*RECREATED_PATHS, *TTL_PATHS, *PLAIN_PATHS))
        op = self.begin_op("create", path, ttl_s=TTL_PATHS.get(path))
        command = Create(path, TEXT, TTL_PATHS.get(path), None, False, b"", None, owner=path[:1])
        await self.execute(op, lambda streams: streams.submit(command), retry=self.random.random() < 0.2)

    async def delete(self) -> None:
        path = self.random.choice(RECREATED_PATHS)
        op = self.begin_op("delete", path)
        await self.execute(op, lambda streams: streams.submit(Delete(path)), retry=self.random.random() < 0.2)

    async def close(self) -> None:
        if self.world.closed_count < len(CLOSABLE_PATHS):
            path = CLOSABLE_PATHS[self.world.closed_count]
            self.world.closed_count += 1
            op = self.begin_op("append", path, closes=True, body=self.next_body() if self.random.random() < 0.5 else "")
            command = Append(path, TEXT, op.body.encode(), True, None, None)
            await self.execute(op, lambda streams: streams.submit(command))

    async def fork(self) -> None:
        source = self.random.choice(PLAIN_PATHS)
        offsets = self.world.fork_offsets.get(source)
        if offsets and len(self.world.forks) < 6 and offsets[-1] != START:
            offset = self.random.choice(offsets)
            path = f"f{len(self.world.forks)}"
            self.world.forks.append(path)
            op = self.begin_op("create", path, source=source, at=offset)
            command = Create(path, TEXT, None, None, False, b"", Fork(source, parse(offset), 0), owner=path[:1])
            await self.execute(op, lambda streams: streams.submit(command), retry=True)


class PipeliningClient(Client):
    """A client that only pipelines producer batches, and only until ``World.pipeline_until_s``."""

    async def run(self) -> None:
        while not self.world.clients_stopped:
            await asyncio.sleep(0.02)
            if self.world.loop.now_s < self.world.pipeline_until_s:
                await self.pipeline()


def _time_out(response: asyncio.Future[Any]) -> None:
    if not response.done():
        response.set_exception(BrokenConnection())
