"""Fork workload: concurrent clients create, fork, extend, read and delete the streams at a few paths.

The history checker verifies only whether these streams exist, because it cannot attribute content to a fork whose path
is reused. ``Ledger`` checks the content. All lines have the same size, so that an offset that was issued twice is also
an append boundary twice.
"""

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Any

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created, ForkRejected, SoftDeleted
from tests.simulation.clients import TEXT, Client
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.sharding.pins import check_pins, newest_states, wait_for_cleanup
from tests.support.history.checker import ExpiryTolerance, PathHistory
from tests.support.history.content import describe
from tests.support.history.records import Op

LINE_BYTES = 12
PATHS_PER_SHARD = 5
CHECK_INTERVAL_S = 0.5
CLEANUP_TIMEOUT_S = 30.0


class Ledger:
    """The observations of all clients. A line is unique, so it identifies the content up to its end."""

    def __init__(self, violations: list[str]) -> None:
        self._violations = violations
        self.line_at: dict[Offset, bytes] = {START: b""}
        """The line that ends at each offset. Offsets are unique across streams, except that forks inherit them."""
        self._positions: dict[bytes, int] = {}
        self._predecessors: dict[bytes, bytes] = {}
        self.offsets: dict[str, list[Offset]] = {}
        """The offsets that each path has returned, including those of deleted streams."""
        self.existed: dict[str, bool | None] = {}
        """Whether each path had a stream when it was last used. None if that stream was soft-deleted."""
        self.appends: dict[bytes, Op] = {}
        self.reads: list[tuple[Op, Page]] = []

    def add_offset(self, path: str, offset: Offset, line: bytes) -> None:
        """Record that ``line`` ends at ``offset``."""
        self.offsets.setdefault(path, []).append(offset)
        if (known := self.line_at.setdefault(offset, line)) != line:
            self._violations.append(f"{path}: offset {offset} names {line!r}, but it has named {known!r}")
        self._add_position(path, line, offset.position)

    def add_page(self, path: str, page: Page) -> None:
        """Record a page that starts at a known offset."""
        previous = self.line_at[page.start]
        position = page.start.position
        for line in page.content.splitlines(keepends=True):
            position += len(line)
            self._add_position(path, line, position)
            if (known := self._predecessors.setdefault(line, previous)) != previous:
                self._violations.append(f"{path}: {line!r} follows {previous!r}, but it has followed {known!r}")
            previous = line
        self.add_offset(path, page.next, previous)
        if str(page.next) < str(page.start):
            self._violations.append(f"{path}: offsets decrease from {page.start} to {page.next}")

    def _add_position(self, path: str, line: bytes, position: int) -> None:
        if (known := self._positions.setdefault(line, position)) != position:
            self._violations.append(f"{path}: {line!r} ends at {position}, but it has ended at {known}")

    def check(self, ops: list[Op]) -> Iterator[str]:
        """Check that no rejected append is stored, and that an acknowledged one stays until its stream is deleted."""
        for line in self._predecessors:
            if line not in self.appends or self.appends[line].outcome == "rejected":
                yield f"{line!r} is stored, but it was rejected or never sent"
        paths = {path: PathHistory([op for op in ops if op.path == path], ExpiryTolerance()) for path in self.offsets}
        for line, append in self.appends.items():
            if append.outcome != "acked" or append.completed_at is None:
                continue
            for read, page in self.reads:
                is_later = read.path == append.path and read.sent > append.completed_at
                is_missing = is_later and page.start == START and page.up_to_date and line not in page.content
                if is_missing and not paths[read.path].may_be_gone(append, read):
                    yield f"{describe(read)} misses {line!r}, which was acknowledged before"


class ForkClient(Client):
    """One of the clients that share the paths."""

    def __init__(self, world: Deployment, number: int, random: Random, paths: list[str], ledger: Ledger) -> None:
        super().__init__(world, number, random)
        self._paths = paths
        self._ledger = ledger
        self.timeout_s = random.choice((0.5, 1.0, 7.0))

    async def run(self) -> None:
        actions = (self.create, self.fork, self.append, self.read, self.delete)
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(8))
            await self.world.clients_enabled.wait()
            await self.random.choices(actions, (1, 5, 3, 3, 3))[0]()

    def record_response(self, op: Op, outcome: Any, *, maybe_applied: bool = False) -> None:
        super().record_response(op, outcome, maybe_applied=maybe_applied)
        op.body = op.start = op.next = ""
        op.up_to_date = False
        if isinstance(outcome, SoftDeleted):
            self._ledger.existed[op.path] = None
        elif op.outcome == "acked" or op.reason in ("gone", "exists"):
            self._ledger.existed[op.path] = op.kind != "delete" and op.reason != "gone"

    def _pick_path(self, *, exists: bool) -> str:
        """Return a path, preferably one that had a stream or had none when it was last used."""
        likely = [path for path in self._paths if self._ledger.existed.get(path, False) == exists]
        return self.random.choice(likely if likely and self.random.random() < 0.8 else self._paths)

    def _pick_offset(self, path: str) -> Offset:
        offsets = self._ledger.offsets.get(path, [START])
        return self.random.choice(offsets[-4:] if self.random.random() < 0.7 else offsets)

    async def create(self) -> None:
        command = Create(self._pick_path(exists=False), TEXT, None, None, False, b"", None)
        await self.execute(self.begin_op("create", command.path), lambda streams: streams.submit(command))
        await self.append_to(command.path)

    async def fork(self) -> None:
        source = self._pick_path(exists=True)
        path = self._pick_path(exists=False)
        offset = self._pick_offset(source) if self.random.random() < 0.5 else None
        command = Create(path, TEXT, None, None, False, b"", Fork(source, offset, 0))
        op = self.begin_op("create", path, source=source, at=str(offset or START))
        outcome = await self.execute(op, lambda streams: streams.submit(command))
        if isinstance(outcome, Created) and not outcome.existed:
            self.world.coverage["fork across shards"] += self.world.cluster_of(source) != self.world.cluster_of(path)
            if offset not in (None, outcome.next_offset):
                self.world.violations.append(f"{describe(op)} at {offset} ends at {outcome.next_offset}")
            await self._read(path, START)
        self.world.coverage["stale fork offset rejected"] += isinstance(outcome, ForkRejected)

    async def append(self) -> None:
        await self.append_to(self._pick_path(exists=True))

    async def append_to(self, path: str) -> None:
        self.count += 1
        line = f"{self.name}-{self.count}".ljust(LINE_BYTES - 1).encode() + b"\n"
        op = self._ledger.appends[line] = self.begin_op("append", path)
        outcome = await self.execute(op, lambda streams: streams.submit(Append(path, TEXT, line, False, None, None)))
        if isinstance(outcome, Appended):
            self._ledger.add_offset(path, outcome.next_offset, line)

    async def read(self) -> None:
        path = self._pick_path(exists=True)
        await self._read(path, self._pick_offset(path) if self.random.random() < 0.5 else START)

    async def _read(self, path: str, start: Offset) -> None:
        op = self.begin_op("read", path)
        max_bytes = self.random.choice((None, None, 2 * LINE_BYTES))
        at = OffsetSentinel.START if start == START else start
        page = await self.execute(op, lambda streams: streams.read(path, at, max_bytes))
        if isinstance(page, Page):
            self._ledger.reads.append((op, page))
            self._ledger.add_page(path, page)
        elif op.reason == "offset" and (start == START or not isinstance(page, OffsetGone)):
            self.world.violations.append(f"{describe(op)} from {start} returned {page}, but nothing was trimmed")

    async def delete(self) -> None:
        path = self._pick_path(exists=True)
        await self.execute(self.begin_op("delete", path), lambda streams: streams.submit(Delete(path)))

    async def read_all(self) -> None:
        for path in self._paths:
            await self._read(path, START)


class ForkWorkload(Client):
    """The fork clients, and a monitor that checks the pins while they run."""

    def __init__(self, world: Deployment, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._paths = [
            world.path_on(cluster.shard, f"tree/{index}")
            for cluster in world.clusters
            for index in range(PATHS_PER_SHARD)
        ]
        self.ledger = Ledger(world.violations)
        self._clients = [
            ForkClient(world, number + 1 + index, Random(random.getrandbits(62)), self._paths, self.ledger)
            for index in range(4)
        ]

    async def run(self) -> None:
        await asyncio.gather(self._monitor(), *(client.run() for client in self._clients))

    async def _monitor(self) -> None:
        while not self.world.clients_stopped:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if (shards := newest_states(self.world)) is not None:
                self.world.violations += check_pins(shards)
                chains = (meta.inherited for shard in shards for meta in shard.streams.values())
                self.world.coverage["fork of a fork across shards"] += any(len(chain) > 1 for chain in chains)

    async def finish(self) -> None:
        """Check the content, and that deleting all streams leaves nothing behind."""
        await wait_for_cleanup(self.world, CLEANUP_TIMEOUT_S)
        await self._clients[0].read_all()
        self.world.violations += self.ledger.check(self.world.history.ops)
        await asyncio.gather(
            *(
                self.retry_until_response(lambda streams, path=path: streams.submit(Delete(path)))
                for path in self._paths
            )  # type: ignore[misc]
        )
        shards = await wait_for_cleanup(self.world, CLEANUP_TIMEOUT_S)
        if left := [meta.path for shard in shards for meta in shard.streams.values() if meta.path in self._paths]:
            self.world.violations.append(f"streams remain although all were deleted: {left}")
