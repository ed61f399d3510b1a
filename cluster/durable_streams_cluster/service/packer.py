"""The leader's selection and pacing of packing (docs/design/storage.md#the-packer).

A stream's records are packed once they are older than ``pack-after``, if they fill a block or the stream has no newer
record. Appends put a stream in a queue. A round-robin scan of a task index finds the streams that the queue misses,
for example after an election.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Generator, Iterator
from functools import partial
from itertools import chain, islice, takewhile
from typing import cast

from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.replica.notifier import AppendedRecords
from durable_streams_cluster.service.compaction_rule import find_compaction_rule
from durable_streams_cluster.service.scan import STREAMS_PER_ROUND, ProposalLimiter, TaskScanner
from durable_streams_cluster.storage.prefetch import plan_data, plan_stream
from durable_streams_cluster.streams import packing
from durable_streams_cluster.streams.blocks import MAX_BLOCK_BYTES
from durable_streams_cluster.streams.commands import Pack
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.task_index import TaskIndex
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, counter

MAX_QUEUED_STREAMS = 50_000
CHECKS_PER_AGE = 4
"""A queued stream is checked this many times per ``pack-after``. A check can read almost a block's records in vain."""
LOW_DISK_AGE_MS = 60_000
"""Upper limit on ``pack-after`` while free disk space is close to the reserve."""
BUSY_SHARE = 0.08
"""The packer's share of the event loop's time while the node serves clients."""
QUIET_S = 0.1
"""Time without appends and reads after which the packer runs at full speed."""
MAX_CREDIT_S = 0.05
"""The packer makes up for this much of a delay. On a saturated event loop, every pause lasts longer than requested."""
SLICE_S = 0.001
"""Time after which the packer yields to the event loop even at full speed."""
APPLY_S = 0.0005
"""Estimated time to replicate and apply one ``Pack``, which counts against the share."""
LOOKUP_S = 0.0005
"""Estimated time to prefetch the metadata of a stream, which counts against the share."""


class Pacer:
    """A limiter that keeps background work to ``BUSY_SHARE`` of the time while the node serves clients.

    Attributes:
        has_new_writes: Set by the owner whenever a client's write is applied.
        work_s: The total time of the work so far.
    """

    def __init__(self, metrics: Metrics, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Create the pacer. While ``is_urgent`` returns True, the work runs at full speed even under traffic."""
        self._metrics = metrics
        self._is_urgent = is_urgent
        self._read_bytes = metrics.read_bytes
        self._busy_until_s = self._resume_at_s = self._yield_at_s = self._now_s()
        self.has_new_writes = False
        self.work_s = 0.0

    def _now_s(self) -> float:
        return self._metrics.monotonic_ns() / 1e9

    async def run[T](self, slices: Generator[None, None, T]) -> T:
        """Run a computation that yields after each slice of work, and return its result."""
        while True:
            started_s = self._now_s()
            try:
                next(slices)
            except StopIteration as stop:
                return cast("T", stop.value)
            finally:
                await self.charge(self._now_s() - started_s)

    async def charge(self, work_s: float) -> None:
        """Account for completed work, and wait until more is allowed."""
        self.work_s += work_s
        now_s = self._now_s()
        if self.has_new_writes or self._read_bytes != self._metrics.read_bytes:
            self.has_new_writes = False
            self._read_bytes = self._metrics.read_bytes
            self._busy_until_s = now_s + QUIET_S
        if now_s < self._busy_until_s and not self._is_urgent():
            self._resume_at_s = max(self._resume_at_s, now_s - MAX_CREDIT_S) + work_s / BUSY_SHARE
            should_yield = self._resume_at_s > now_s
        else:
            should_yield = self._yield_at_s < now_s
        if should_yield:
            await asyncio.sleep(max(0, self._resume_at_s - now_s))
            self._yield_at_s = self._now_s() + SLICE_S

    def collect_metric(self) -> Metric:
        """Return the total time of the work."""
        work_help = (
            "Event loop time of packing and uploads. A rate that stays above 0.07 means that there is a backlog."
        )
        return counter("packer_seconds", work_help, self.work_s)


class StreamSelector:
    """The source of the streams that may have old data to pack or to offload.

    Attributes:
        unfinished: The streams that were just processed and may have more old data.
    """

    def __init__(
        self, group: GroupHandle, policies: Policies, pack_after_s: float, pacer: Pacer, index: TaskIndex
    ) -> None:
        self._group = group
        self._policies = policies
        self._pack_after_ms = round(pack_after_s * 1000)
        self._pacer = pacer
        self._queue: OrderedDict[str, int] = OrderedDict()
        """The streams with recent appends, and the cluster time (ms) at which each was queued, oldest first."""
        self._scanner = TaskScanner(group, index)
        self.unfinished: list[str] = []
        group.notifier.subscribe(self._on_change)

    @property
    def min_age_ms(self) -> int:
        """The age at which a record is due."""
        is_disk_low = self._group.disk_pressure > DiskPressure.NORMAL
        return min(self._pack_after_ms, LOW_DISK_AGE_MS) if is_disk_low else self._pack_after_ms

    async def next_batch(self) -> Collection[str]:
        """Return the unfinished streams and, unless they are many, the due streams of the queue and of the scan."""
        paths = self.unfinished
        self.unfinished = []
        if len(paths) <= STREAMS_PER_ROUND:
            due_ms = self._group.cluster_time_ms() - self.min_age_ms // CHECKS_PER_AGE
            due = takewhile(lambda path: self._queue[path] <= due_ms, self._queue)
            for path in list(islice(due, STREAMS_PER_ROUND)):
                del self._queue[path]
                paths.append(path)
            paths += [path for path in await self._scanner.next_batch() if path not in self._queue]
        return dict.fromkeys(paths)

    async def prefetch(self, path: str, find_start: Callable[[StreamRef, StreamMeta], int]) -> bool:
        """Load what ``check_age`` reads, and the data of the block that starts at the result of ``find_start``.

        Returns:
            False if the metadata already shows that nothing is due. The caller must then skip the stream.
        """
        view = self._group.view
        prefetcher = self._group.prefetcher
        if not view.has_cached_stream(path):
            await self._pacer.charge(LOOKUP_S)
        await prefetcher.load(plan_stream(view, path))
        ref = view.find(path)
        meta = view.meta(ref) if ref is not None else None
        if ref is None or meta is None or not self.is_eligible(ref, meta):
            return False
        start = find_start(ref, meta)
        if meta.tail - start < packing.MIN_PACK_BYTES:
            return False
        if meta.created_at >= self._group.cluster_time_ms() - self.min_age_ms:
            self._enqueue(path)
            return False
        await prefetcher.load(chain(plan_data(view, path, -1, 1), plan_data(view, path, start, MAX_BLOCK_BYTES)))
        return True

    def is_eligible(self, ref: StreamRef, meta: StreamMeta) -> bool:
        """Return False for an internal stream, and for one whose blocks state compaction would soon replace."""
        if meta.path.startswith(RESERVED_PREFIX):
            return False
        return find_compaction_rule(self._group.view, self._policies, ref, meta) is None

    def check_age(self, ref: StreamRef, meta: StreamMeta) -> tuple[int, bool]:
        """Return the cluster time (ms) before which records are due, and whether the stream has a newer record.

        Such a stream is queued again.
        """
        before_ms = self._group.cluster_time_ms() - self.min_age_ms
        # ``meta.touched_at`` does not tell the time of the last append, because reads advance it too.
        last_append = self._group.view.end_and_time(ref, meta.tail - 1)
        is_active = last_append is not None and last_append[1] >= before_ms
        if is_active:
            self._enqueue(meta.path)
        return before_ms, is_active

    def _on_change(self, paths: Collection[str], _appended: AppendedRecords) -> None:
        for path in paths:
            self._pacer.has_new_writes = True
            if path not in self._queue and self._group.is_leader:
                self._enqueue(path)

    def _enqueue(self, path: str) -> None:
        if len(self._queue) < MAX_QUEUED_STREAMS:
            self._queue.setdefault(path, self._group.cluster_time_ms())


class Packer:
    """The leader's task that replaces old records with compressed blocks."""

    def __init__(self, group: GroupHandle, policies: Policies, pack_after_s: float) -> None:
        self._group = group
        self._pacer = Pacer(group.metrics)
        self._selector = StreamSelector(group, policies, pack_after_s, self._pacer, TaskIndex.UNPACKED)
        self._block_count = self._input_bytes = self._output_bytes = 0

    @property
    def _can_pack(self) -> bool:
        # A block takes space before its records are reclaimed, and the disk reserve must remain for deletions.
        return self._group.is_writable_leader and self._group.disk_pressure < DiskPressure.HIGH

    async def run_round(self) -> None:
        """Pack one block per stream in successive batches of streams, until a batch has nothing to pack."""
        while self._can_pack:
            proposals = ProposalLimiter()
            for path in await self._selector.next_batch():
                command = None
                with self._group.supervisor.report_errors("packer", path=path):
                    if not await self._selector.prefetch(path, lambda _, meta: packing.pack_start(meta)):
                        continue
                    command = await self._pacer.run(self._build(path))
                    if command is not None and self._is_stale(command):
                        continue  # Replicas would ignore it, but it could put erased data back into their logs.
                if command is None:
                    continue
                if not self._can_pack:
                    break
                future = self._group.propose(command, COMMAND_OVERHEAD_BYTES + len(command.block))
                future.add_done_callback(partial(self._on_applied, command))
                await proposals.add(future)
                await self._pacer.charge(APPLY_S)
            await proposals.drain()
            if not self._selector.unfinished:
                return

    def _build(self, path: str) -> Generator[None, None, Pack | None]:
        """Return the stream's next ``Pack``, if one is due. Queue the stream again if it has recent appends."""
        view = self._group.view
        min_bytes = packing.MIN_PACK_BYTES
        stream = view.find_live(path)
        if stream is None:
            return None
        ref, meta = stream
        if not packing.is_packable(meta, min_bytes) or not self._selector.is_eligible(ref, meta):
            return None
        before_ms, is_active = self._selector.check_age(ref, meta)
        return (yield from packing.build_pack(view, ref, meta, before_ms, min_bytes=min_bytes, only_full=is_active))

    def _is_stale(self, command: Pack) -> bool:
        stream = self._group.view.find_live(command.path)
        return stream is None or stream[0].id != command.stream_id or packing.pack_start(stream[1]) != command.start

    def _on_applied(self, command: Pack, _result: object) -> None:
        with self._group.supervisor.report_errors("packer", path=command.path):
            stream = self._group.view.find_live(command.path)
            if stream is None or stream[1].packed_upto != command.end:
                return  # The command failed or was stale.
            self._selector.unfinished.append(command.path)
            if command.block:
                self._block_count += 1
                self._input_bytes += command.end - command.start
                self._output_bytes += len(command.block)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the packer's metric families."""
        yield counter("packed_blocks", "Blocks that this node packed as the leader.", self._block_count)
        yield counter("packed_input_bytes", "Bytes of stream data that this node packed.", self._input_bytes)
        yield counter("packed_output_bytes", "Compressed size of the blocks that this node packed.", self._output_bytes)
        yield self._pacer.collect_metric()
