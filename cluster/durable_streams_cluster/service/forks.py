"""Resolution of fork points, before the fork is proposed.

A fork is a new stream that inherits the data of a source stream up to the fork point. The client gives that point as an
offset, and optionally a sub-offset, which counts messages (in a JSON stream) or bytes from there. To resolve the fork
point is to read the append at the offset and find the corresponding byte position.

One search can take up to half a second. If the state machine ran the searches, all replicas would stall at the same
time. The node that receives the request searches its own replica instead. If commands in flight have changed the source
by the time the fork is applied, the state machine rejects the fork, and the node resolves and proposes it again. Writes
to the new stream wait in a queue until the fork has its outcome. All other requests proceed.

A search runs in slices, between which other tasks run. Most searches finish in their first slice, so every fork first
gets a probe of one slice. Only if that is not enough does it queue for a full search, which reads the append again. A
cheap fork therefore never waits for a full search. Searches of the same append continue from each other's progress.

If the source is on another shard, that shard searches when it receives the ``Pin``. Writes to the new stream wait in
the same queue, also on nodes other than the one that proposed the intent.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Generator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import Overloaded, StorageError, Unavailable
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.driver.admission import PathReserved, StaleForkPoint
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.fork_intents import IntentCoordinator, wait_for_intent
from durable_streams_cluster.service.inherited import InheritedReader
from durable_streams_cluster.streams import forks, intents
from durable_streams_cluster.streams.commands import Create, Pin, WriteCommand
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.outcomes import IntentStored, Outcome
from durable_streams_proto.slots import SlotMap

MAX_PENDING_FORKS = 1_000
"""Maximum number of forks of one owner that wait for the same shard. A shard that hangs thus blocks no other."""
MAX_QUEUED_WRITES = 1_000
"""Maximum number of writes queued for one pending fork."""
MAX_SEARCHES = 4
"""Maximum number of concurrent probes, and of concurrent full searches. Each holds one append in memory."""


class QueuedWrite(NamedTuple):
    """A write that waits for a fork point to be resolved."""

    command: WriteCommand
    size: int
    """The memory that the command holds, in bytes. Queued writes and proposals share one memory limit."""
    queued_at_s: float
    future: WriteFuture


@dataclass
class _OwnerForks:
    """The pending forks of one owner, which take at most one permit of each kind so that they cannot starve others."""

    counts: Counter[int] = field(default_factory=Counter)
    """The number of forks that wait for each shard."""
    probe_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    search_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class ForkResolver:
    """The resolver of fork points, with a queue of pending writes for each new fork."""

    def __init__(
        self,
        group: GroupHandle,
        slots: SlotMap,
        coordinator: IntentCoordinator,
        inherited: InheritedReader,
        cold: ColdReader,
        timeout_s: float,
    ) -> None:
        """Create the resolver. A write that waits longer than ``timeout_s`` fails without being proposed."""
        self._group = group
        self._slots = slots
        self._coordinator = coordinator
        self._inherited = inherited
        self._cold = cold
        self._timeout_s = timeout_s
        self._probe_permits = asyncio.Semaphore(MAX_SEARCHES)
        self._search_permits = asyncio.Semaphore(MAX_SEARCHES)
        self._scans = forks.ScanCache()
        self._owners: dict[str | None, _OwnerForks] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.queues: dict[str, deque[QueuedWrite]] = {}
        """For the path of each pending fork, the queued writes in arrival order."""
        group.metrics.limit_registry.register(Limit.PENDING_FORKS, self._measure_pending_forks)
        group.metrics.limit_registry.register(Limit.WRITES_PER_FORK, self._measure_queues)

    def _measure_pending_forks(self) -> Usage:
        counts = (count for pending in self._owners.values() for count in pending.counts.values())
        return Usage(max(counts, default=0), MAX_PENDING_FORKS)

    def _measure_queues(self) -> Usage:
        return Usage(max(map(len, self.queues.values()), default=0), MAX_QUEUED_WRITES)

    def enqueue_if_needed(self, command: WriteCommand, size: int) -> WriteFuture | None:
        """Queue a write if it creates a fork at an offset or across shards, or if its path has such a fork pending.

        Returns:
            The write's future, or None if the caller should propose the write itself.

        Raises:
            Overloaded: Too many writes are queued.
            StorageFull: The node is low on disk space.
            StorageError: The store cannot be read.
        """
        queue = self.queues.get(command.path)
        if queue is not None:
            if len(queue) >= MAX_QUEUED_WRITES:
                raise Overloaded(Limit.WRITES_PER_FORK)
            self._group.reserve(command, size)
        elif self._is_slow_fork(command) or self._group.view.intent(command.path) is not None:
            owner = command.owner if isinstance(command, Create) else None
            shard = self._admit(command, size, owner)
            queue = self.queues[command.path] = deque()
            task = asyncio.ensure_future(self._drain_queue(command.path, owner, shard))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            return None
        queue.append(QueuedWrite(command, size, asyncio.get_running_loop().time(), WriteFuture()))
        return queue[-1].future

    async def propose_pin(self, command: Pin) -> Outcome:
        """Resolve the fork point of a ``Pin`` for a source on this shard, and return the command's final outcome."""
        shard = self._admit(command, COMMAND_OVERHEAD_BYTES, command.owner)
        now_s = asyncio.get_running_loop().time()
        pending = self._owners[command.owner]
        try:
            return await self._propose_fork(command, COMMAND_OVERHEAD_BYTES, now_s, pending)
        finally:
            self._finish(command.owner, shard)

    def _is_slow_fork(self, command: WriteCommand) -> bool:
        """Return whether the command creates a fork that may take more than one proposal."""
        if not isinstance(command, Create) or command.fork is None:
            return False
        return command.fork.offset is not None or intents.has_remote_source(self._group.view, command)

    def _awaited_shard(self, command: WriteCommand | Pin) -> int:
        """Return the shard that must answer before a slow fork, or a write to a path with an intent, can proceed."""
        view = self._group.view
        if (intent := view.intent(command.path)) is not None:
            return self._slots.shard_of(intent.pin.path)
        assert isinstance(command, Create | Pin)
        assert command.fork is not None
        slot = view.slot_of(command.fork.source)
        if view.group_state().owns(slot) and (located := forks.locate_fork_offset(view, command.fork)) is not None:
            _, source, start = located
            if forks.is_fork_point_remote(source, start, command.fork.sub_offset):
                slot = source.inherited_at(start).ref.slot
        return self._slots.shard_of_slot(slot)

    def _admit(self, command: WriteCommand | Pin, size: int, owner: str | None) -> int:
        """Reserve the command's memory, and count it as a pending fork until ``_finish``. Return the awaited shard."""
        pending = self._owners.get(owner) or _OwnerForks()
        shard = self._awaited_shard(command)
        if pending.counts[shard] >= MAX_PENDING_FORKS:
            raise Overloaded(Limit.PENDING_FORKS)
        self._group.reserve(command, size)
        self._owners[owner] = pending
        pending.counts[shard] += 1
        return shard

    def _finish(self, owner: str | None, shard: int) -> None:
        counts = self._owners[owner].counts
        counts[shard] -= 1
        if not counts.total():
            del self._owners[owner]

    async def _drain_queue(self, path: str, owner: str | None, shard: int) -> None:
        """Propose the writes queued for ``path`` in arrival order, then remove the queue."""
        queue = self.queues[path]
        pending = self._owners[owner]
        while queue:
            write = queue.popleft()
            try:
                await self._propose(write, pending)
            except StorageError as error:
                write.future.set_result(self._group.fail(error))
            except Exception as error:
                write.future.set_result(error)
        del self.queues[path]
        self._finish(owner, shard)

    async def _propose(self, write: QueuedWrite, pending: _OwnerForks) -> None:
        """Propose a write. If it is a slow fork, wait for its final outcome."""
        command, size, queued_at_s, future = write
        if isinstance(command, Create) and self._is_slow_fork(command):
            outcome: Outcome
            if command.intent_id is None:
                outcome = await self._propose_fork(command, size, queued_at_s, pending)
            else:
                self._group.release(size)
                ref = StreamRef(self._group.view.slot_of(command.path), command.intent_id)
                outcome = IntentStored(intents.build_pin(ref, command))
            if isinstance(outcome, IntentStored):
                outcome = await self._coordinator.finish(command, size, outcome.pin)
            future.set_result(outcome)
            return
        try:
            await wait_for_intent(self._group.view, command.path, queued_at_s)
        finally:
            self._group.release(size)  # propose() reserves this memory again.
        self._check_timeout(queued_at_s)
        future.follow(self._group.propose(command, size))

    async def _propose_fork[ForkCommand: (Create, Pin)](
        self, command: ForkCommand, size: int, queued_at_s: float, pending: _OwnerForks
    ) -> Outcome:
        """Resolve and propose a command whose memory is reserved, until the state machine does not ask for a retry."""
        assert command.fork is not None
        view = self._group.view
        has_local_source = view.group_state().owns(view.slot_of(command.fork.source))
        while True:
            try:
                for path in (command.path, command.fork.source):
                    await wait_for_intent(view, path, queued_at_s)
                self._check_timeout(queued_at_s)
                needs_search = has_local_source and command.fork.offset is not None
                resolve = partial(self._resolve, command, queued_at_s, pending)
                resolved = await self._cold.run(resolve) if needs_search else command
            finally:
                self._group.release(size)
            try:
                return await self._group.propose(resolved, size)
            except StaleForkPoint, PathReserved:
                # This replica has applied the rejection, so it has also applied its cause.
                self._group.reserve(command, size)

    def _check_timeout(self, queued_at_s: float) -> None:
        if asyncio.get_running_loop().time() - queued_at_s > self._timeout_s:
            raise Unavailable("timed out waiting for a fork point to be resolved; nothing was stored")

    async def _resolve[ForkCommand: (Create, Pin)](
        self, command: ForkCommand, queued_at_s: float, pending: _OwnerForks
    ) -> ForkCommand:
        """Resolve a fork point on the shard that stores it, or locally with a probe or else with a full search."""
        assert command.fork is not None
        remote = None if self._is_repeated(command) else await self._inherited.resolve_fork_point(command.fork)
        if remote is not None:
            self._check_timeout(queued_at_s)
            return replace(command, resolved_fork=remote)
        async with pending.probe_lock, self._probe_permits:
            self._check_timeout(queued_at_s)
            # Discard an unfinished probe, so that a waiting fork holds no append in memory.
            resolved = await _run_slice(self._search(command))
        if resolved is None:
            async with pending.search_lock, self._search_permits:
                self._check_timeout(queued_at_s)
                search = self._search(command)
                while resolved is None:
                    resolved = await _run_slice(search)
        return resolved

    def _is_repeated[ForkCommand: (Create, Pin)](self, command: ForkCommand) -> bool:
        """Return whether the fork's path exists, so that the request is only compared with the existing stream."""
        return isinstance(command, Create) and self._group.view.find_live(command.path) is not None

    def _search[ForkCommand: (Create, Pin)](self, command: ForkCommand) -> Generator[None, None, ForkCommand]:
        """Return the command with its resolved fork point, or unchanged if it is likely to need none."""
        assert command.fork is not None
        if self._is_repeated(command):
            return command
        resolved_fork = yield from forks.resolve_fork_point(self._group.view, command.fork, self._scans)
        return replace(command, resolved_fork=resolved_fork)


async def _run_slice[ForkCommand: (Create, Pin)](search: Generator[None, None, ForkCommand]) -> ForkCommand | None:
    """Run one slice of a search, then let other tasks run. Return the result, or None if the search is unfinished."""
    try:
        next(search)
    except StopIteration as stop:
        resolved: ForkCommand = stop.value
        return resolved
    finally:
        await asyncio.sleep(0)  # Also after the last slice, which may have read a large append.
    return None
