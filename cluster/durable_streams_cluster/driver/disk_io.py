"""Blocking storage I/O, run outside the event loop.

``Disk`` runs the calls on a thread. ``SyncScheduler`` implements group commit for fsyncs, and ``StorageMaintenance``
runs health checks and reclaims space.
"""

import asyncio
import queue
import threading
from collections.abc import Callable, Sequence
from functools import partial

from durable_streams_cluster.driver.disk_space import DiskSpace
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.driver.watchdog import Operation
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, SpaceReport
from durable_streams_cluster.telemetry.metrics import Metrics

_DoneCallback = Callable[[BaseException | None], None]
_HealthCallback = Callable[[SpaceReport | None, BaseException | None], None]
_TaskQueue = queue.SimpleQueue[tuple[Callable[[], object], _DoneCallback] | None]

READER_THREADS = 16
"""Number of threads that load data into the cache. At 1 ms per read, they can do 16,000 reads per second."""


class Disk:
    """The disk thread, which runs fsyncs, flushes and health checks in submission order.

    Each ``done`` callback runs on the event loop and receives the failure, if any. The owner must stop after a failure.
    """

    def __init__(self, kv: Kv, loop: asyncio.AbstractEventLoop) -> None:
        self._kv = kv
        self._loop = loop
        self._tasks: _TaskQueue = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, args=(self._tasks,), name="disk", daemon=True)
        self._thread.start()
        self._loads: _TaskQueue = queue.SimpleQueue()
        self._readers: list[threading.Thread] = []
        self._is_closed = False

    def sync(self, done: _DoneCallback, *, then_flush: bool = False, after: Callable[[], None] | None = None) -> None:
        """Make all earlier writes durable, then optionally flush the memtables and run ``after``."""

        def work() -> None:
            self._kv.sync()
            if then_flush:
                self._kv.flush()
            if after is not None:
                after()

        self._tasks.put((work if then_flush or after is not None else self._kv.sync, done))

    def check_health(self, done: _HealthCallback) -> None:
        """Check for background errors and measure free space."""
        measured: list[SpaceReport | None] = [None]

        def check() -> None:
            measured[0] = self._kv.check_health()

        self._tasks.put((check, lambda failure: done(measured[0], failure)))

    def load(self, keys: Sequence[bytes], done: _DoneCallback) -> None:
        """Load keys of the DATA column family into the cache, concurrently with the other work."""
        if self._is_closed:  # A request can still be waiting for its turn.
            self._loop.call_soon(done, None)
            return
        if len(self._readers) < READER_THREADS:
            reader = threading.Thread(target=self._run, args=(self._loads,), name="reader", daemon=True)
            reader.start()
            self._readers.append(reader)
        self._loads.put((partial(self._kv.load, ColumnFamily.DATA, keys), done))

    def reclaim(self, done: _DoneCallback) -> None:
        """Reclaim disk space, concurrently with the other work."""
        # Compaction must not delay syncs, so each run gets its own thread. Runs are seconds apart.
        threading.Thread(target=self._call, args=(self._kv.reclaim, done), name="reclaim", daemon=True).start()

    def close(self, timeout_s: float = 5.0) -> bool:
        """End the threads after the queued work, and give up on the first one that takes over ``timeout_s``.

        Returns:
            Whether the threads ended. If not, a hung call holds the store. The caller must then leave the store open
            and exit the process, which does not wait for these threads.
        """
        self._is_closed = True
        self._tasks.put(None)
        for _ in self._readers:
            self._loads.put(None)
        threads = [self._thread, *self._readers]
        for thread in threads:
            thread.join(timeout_s)
            if thread.is_alive():
                return False
        return True

    def close_store(self, timeout_s: float = 10.0) -> bool:
        """Close the store, blocking for at most ``timeout_s``. Call this after ``close``.

        Returns:
            Whether the store was closed. If not, the final sync or a RocksDB background write hangs.

        Raises:
            StorageError: ``Kv.close`` failed.
        """
        failures: list[BaseException] = []

        def work() -> None:
            try:
                self._kv.close()
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=work, name="close", daemon=True)
        thread.start()
        thread.join(timeout_s)
        if failures:
            raise failures[0]
        return not thread.is_alive()

    def _run(self, tasks: _TaskQueue) -> None:
        while (task := tasks.get()) is not None:
            self._call(*task)

    def _call(self, work: Callable[[], object], done: _DoneCallback) -> None:
        failure: BaseException | None = None
        try:
            work()
        except BaseException as error:
            failure = error
        try:
            self._loop.call_soon_threadsafe(done, failure)
        except RuntimeError:
            return  # The loop is closed: ``close`` timed out.


class SyncScheduler:
    """Group commit for the store: one fsync at a time, each covering everything written before it started.

    Attributes:
        in_flight: Whether an fsync is running.
        blocks_writes: Whether that fsync is followed by a flush or by quiesced work. Nothing may be written until that
            is done.
        finished_count: The number of fsyncs that have finished.
    """

    def __init__(
        self,
        *,
        kv: Kv,
        disk: Disk,
        clock: NodeClock,
        metrics: Metrics,
        on_synced: Callable[[int | None, bool], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        """Create a scheduler.

        ``on_synced`` is called after each fsync with two arguments: the newest durable Ready sequence number (None if
        unchanged), and whether writes were blocked.
        """
        self._kv = kv
        self._disk = disk
        self._clock = clock
        self._metrics = metrics
        self._on_synced = on_synced
        self._on_error = on_error
        self.in_flight = False
        self.blocks_writes = False
        self.finished_count = 0
        self._runs_quiesced_work = False
        self._quiesced_work: Callable[[], None] | None = None
        self._requested_seq = self._durable_seq = 0
        """Sequence numbers of the newest Ready that must become durable, and of the newest Ready that is durable."""

    @property
    def operation(self) -> Operation:
        """The kind of the operation in flight."""
        if self._runs_quiesced_work:
            return Operation.CHECKPOINT
        return Operation.FLUSH if self.blocks_writes else Operation.SYNC

    def request(self, ready_seq: int) -> None:
        """Require the written batch of this Ready, and all earlier ones, to become durable."""
        self._requested_seq = ready_seq

    def start_if_due(self) -> bool:
        """Start a sync if one is needed and none is in flight. Return whether it includes a flush."""
        if self.in_flight:
            return False
        flush = self._kv.flush_due()
        if flush or self._requested_seq != self._durable_seq:
            self.start(flush=flush)
        return flush

    def start(self, *, flush: bool) -> None:
        """Start a sync, and with ``flush`` also a flush of the memtables. No sync may be in flight."""
        self._runs_quiesced_work = self._quiesced_work is not None
        work = self._quiesced_work
        self._quiesced_work = None
        self.in_flight = True
        self.blocks_writes = flush or work is not None
        done = partial(self._on_sync_done, self._requested_seq, self._clock.monotonic_ns())
        self._disk.sync(done, then_flush=flush, after=work)

    def run_quiesced(self, work: Callable[[], None]) -> None:
        """Run ``work`` on the disk thread after the next sync, with writes paused. ``work`` must not raise."""
        assert self._quiesced_work is None, "quiesced work is already queued"
        self._quiesced_work = work
        if not self.in_flight:
            self.start(flush=False)

    def _on_sync_done(self, ready_seq: int, started_ns: int, failure: BaseException | None) -> None:
        if failure is not None:
            self._on_error(failure)
            return
        blocked_writes = self.blocks_writes
        self.in_flight = False
        self.blocks_writes = False
        self.finished_count += 1
        self._metrics.wal_syncs += 1
        self._metrics.wal_sync_seconds.observe((self._clock.monotonic_ns() - started_ns) / 1e9)
        has_advanced = ready_seq != self._durable_seq
        self._durable_seq = ready_seq
        self._on_synced(ready_seq if has_advanced else None, blocked_writes)
        if self._quiesced_work is not None and not self.in_flight:
            self.start(flush=False)


class StorageMaintenance:
    """Runner of health checks and space reclamation, with at most one of each in flight.

    Attributes:
        is_checking: Whether a health check is in flight.
        finished_checks: The number of health checks that have finished.
    """

    def __init__(self, *, kv: Kv, disk: Disk, space: DiskSpace, on_error: Callable[[BaseException], None]) -> None:
        self._kv = kv
        self._disk = disk
        self._space = space
        self._on_error = on_error
        self.is_checking = False
        self.finished_checks = 0
        self._is_reclaiming = False

    def check_health(self) -> None:
        """Check for background errors that no call has reported, and measure free space."""
        if not self.is_checking:
            self.is_checking = True
            self._space.begin_measurement()
            self._disk.check_health(self._on_checked)

    def _on_checked(self, space: SpaceReport | None, failure: BaseException | None) -> None:
        self.is_checking = False
        self.finished_checks += 1
        if failure is not None:
            self._on_error(failure)
            return
        self._space.record_measurement(space)

    def reclaim(self) -> None:
        """Reclaim disk space if the store has enough garbage."""
        if not self._is_reclaiming and self._kv.reclaim_due():
            self._is_reclaiming = True
            self._disk.reclaim(self._on_reclaimed)

    def _on_reclaimed(self, failure: BaseException | None) -> None:
        self._is_reclaiming = False
        if failure is not None:
            self._on_error(failure)
