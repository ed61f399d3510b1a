"""The disk's thread: syncs block, so they run here, one at a time, while the loop goes on.

When the store is made durable: one sync at a time, and each covers all that was written before it began.

What is done for the store beside turns: looking for faults and at the room on its disk, and giving room back.
"""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable
from functools import partial

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.driver.disk_space import DiskSpace
from durable_streams_cluster.storage.kv import Kv, Space
from durable_streams_cluster.telemetry.metrics import Metrics

_Done = Callable[[BaseException | None], None]
_Looked = Callable[[Space | None, BaseException | None], None]


class Disk:
    """Runs ``Kv.sync``, ``Kv.flush`` and ``Kv.tend`` in order, and ``Kv.reclaim`` beside them.

    A failure is handed on as it is: whoever owns the disk must stop.
    """

    def __init__(self, kv: Kv, loop: asyncio.AbstractEventLoop) -> None:
        self._kv = kv
        self._loop = loop
        self._jobs: queue.SimpleQueue[tuple[Callable[[], object], _Done] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        self._thread.start()

    def sync(self, done: _Done, *, then_flush: bool = False, then: Callable[[], None] | None = None) -> None:
        """Make every earlier write durable, and then start a memtable flush, or do ``then``, if that is asked for.

        ``done`` is called on the loop.
        """

        def work() -> None:
            self._kv.sync()
            if then_flush:
                self._kv.flush()
            if then is not None:
                then()

        self._jobs.put((work if then_flush or then is not None else self._kv.sync, done))

    def tend(self, done: _Looked) -> None:
        """Look for faults and at the room on disk; ``done`` is called on the loop with what was seen."""
        seen: list[Space | None] = [None]

        def look() -> None:
            seen[0] = self._kv.tend()

        self._jobs.put((look, lambda failure: done(seen[0], failure)))

    def reclaim(self, done: _Done) -> None:
        """Give back room on disk, beside everything else; ``done`` is called on the loop."""
        # A thread of its own each time, some seconds apart: rewriting files must hold up no sync.
        threading.Thread(target=self._call, args=(self._kv.reclaim, done), name="reclaim", daemon=True).start()

    def close(self, timeout_s: float = 5.0) -> bool:
        """End the thread after what is queued; blocks, for ``timeout_s`` at most.

        Returns:
            Whether the thread ended. If not, a sync hangs and holds the store: leave the store open and let the process
            end, which does not wait for this thread.

        """
        self._jobs.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def release(self, timeout_s: float = 10.0) -> bool:
        """Close the store, after ``close``; blocks, for ``timeout_s`` at most.

        Returns:
            Whether it is closed. If not, the last sync, or a file that RocksDB writes in the background, hangs.

        Raises:
            StorageError: as of ``Kv.close``.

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

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._call(*job)

    def _call(self, work: Callable[[], object], done: _Done) -> None:
        failure: BaseException | None = None
        try:
            work()
        except BaseException as error:
            failure = error
        with contextlib.suppress(RuntimeError):  # The loop is closed: ``close`` gave up, and nobody listens.
            self._loop.call_soon_threadsafe(done, failure)


class Syncs:
    """Of one store."""

    def __init__(
        self,
        kv: Kv,
        disk: Disk,
        clock: Clock,
        metrics: Metrics,
        ended: Callable[[int | None, bool], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        """``ended`` is called after each sync.

        It is told of the newest batch that is durable by it, if that is news, and whether the store took no write
        meanwhile.
        """
        self._kv = kv
        self._disk = disk
        self._clock = clock
        self._metrics = metrics
        self._ended = ended
        self._fail = fail
        self.under_way = False
        self.flushes = False
        """The one under way ends with new memtables, or other work, and the store takes no write until then."""
        self._then: Callable[[], None] | None = None
        """What the next one is to end with."""
        self._wanted = self._durable = 0
        """Tickets of the newest batch that must be durable, and of the newest that is."""

    def want(self, ticket: int) -> None:
        """The batch of ``ticket``, which is in the store, must be durable, and with it all before."""
        self._wanted = ticket

    def begin_if_due(self, soon: Callable[[Callable[[], None]], object] | None = None) -> bool:
        """Begin one if something waits for it and none is under way; whether it flushes. ``soon``: as of ``begin``."""
        if self.under_way:
            return False
        flush = self._kv.flush_due()
        if flush or self._wanted != self._durable:
            self.begin(flush=flush, soon=soon)
        return flush

    def begin(self, *, flush: bool, soon: Callable[[Callable[[], None]], object] | None = None) -> None:
        """Begin one, while none is under way; ``flush``: memtables, too.

        ``soon`` lets it begin a moment later: what is sent leaves before the disk wants the interpreter's lock.
        """
        then, self._then = self._then, None
        self.under_way, self.flushes = True, flush or then is not None
        done = partial(self._done, self._wanted, self._clock.steady_ns())
        sync = partial(self._disk.sync, done, then_flush=flush, then=then)
        if soon is None:
            sync()
        else:
            soon(sync)

    def then(self, work: Callable[[], None]) -> None:
        """Do this in the disk's thread behind the next sync, while nothing is written. It must not raise."""
        assert self._then is None, "one at a time"
        self._then = work
        if not self.under_way:
            self.begin(flush=False)

    def _done(self, ticket: int, began_ns: int, failure: BaseException | None) -> None:
        if failure is not None:
            self._fail(failure)
            return
        flushed, self.under_way, self.flushes = self.flushes, False, False
        self._metrics.wal_syncs += 1
        self._metrics.wal_sync_seconds.observe((self._clock.steady_ns() - began_ns) / 1e9)
        is_news = ticket != self._durable
        self._durable = ticket
        self._ended(ticket if is_news else None, flushed)
        if self._then is not None and not self.under_way:
            self.begin(flush=False)


class Upkeep:
    """At most one look and one reclaim are under way."""

    def __init__(self, kv: Kv, disk: Disk, fail: Callable[[BaseException], None]) -> None:
        """``fail`` ends the node."""
        self.space = DiskSpace()
        self._kv = kv
        self._disk = disk
        self._fail = fail
        self._looking = False
        self._reclaiming = False

    def look(self) -> None:
        """Look for faults that no call reported, and at the room on disk."""
        if not self._looking:
            self._looking = True
            self.space.begin_look()
            self._disk.tend(self._looked)

    def _looked(self, space: Space | None, failure: BaseException | None) -> None:
        self._looking = False
        if failure is not None:
            self._fail(failure)
            return
        self.space.see(space)

    def reclaim(self) -> None:
        """Give back room on disk, if that is due."""
        if not self._reclaiming and self._kv.reclaim_due():
            self._reclaiming = True
            self._disk.reclaim(self._reclaimed)

    def _reclaimed(self, failure: BaseException | None) -> None:
        self._reclaiming = False
        if failure is not None:
            self._fail(failure)
