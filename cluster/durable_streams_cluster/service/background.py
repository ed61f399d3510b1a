"""Chores on a timer: those of any node from its start, and those of a leader once it leads."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.leader_transfer import MakingWay
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import Few
from durable_streams_cluster.storage.stream_reader import Due
from durable_streams_cluster.streams.commands import Rearm
from durable_streams_cluster.telemetry.metrics import Metrics

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
ALONE_TICKS = 300
"""Without a leader for so long, a node ends its live reads: it is this node that is cut off, and others may serve."""
BEHIND_S = 5.0
"""Every so often a node that follows asks whether it has what is new; and it has so long to get it."""
STAMP_S = 10.0
"""How much cluster time a killed node may lose: sliding windows end so much later, never earlier."""
PER_ROUND = 500
"""Streams looked at in one round of each index: a burst of deadlines never crowds out appends."""

Task = Callable[[], Coroutine[Any, Any, None]]


class Jobs:
    """Answers operations that wait too long, and ends streams whose time is up: what nobody reads leaves the disk."""

    def __init__(
        self,
        driver: Driver,
        streams: LocalStreams,
        clock: Clock,
        metrics: Metrics,
        *,
        end_live_reads: Callable[[], None],
        tasks: Sequence[Task] = (),
        leader_tasks: Sequence[Task] = (),
    ) -> None:
        """Create the runner; :meth:`run` starts the tasks.

        ``end_live_reads`` closes all open live reads, so that their clients reconnect to another node. Each of
        ``tasks`` runs until it is cancelled. The leader calls each of ``leader_tasks`` once per second.
        """
        self._driver = driver
        self._streams = streams
        self._clock = clock
        self._metrics = metrics
        self._end_live_reads = end_live_reads
        self._tasks = tasks
        self._leader_tasks = (self.expire, streams.retention.round, *leader_tasks)
        self._making_way = MakingWay(driver.replica.group, driver.hand_over, clock)
        self._after: dict[bool, Due | None] = {False: None, True: None}

    async def run(self) -> None:
        """For ever, until cancelled; from the start of the driver, also while nothing is served yet."""
        # Loops of their own: while the disk hangs, the second waits for what only the first one ends.
        await asyncio.gather(
            self._overdue(),
            self._behind(),
            *map(self._every_second, self._leader_tasks),
            self._stamps(),
            *(task() for task in self._tasks),
        )

    async def _stamps(self) -> None:
        while True:
            await asyncio.sleep(STAMP_S)
            self._driver.stamp()

    async def _overdue(self) -> None:
        while True:
            due_ns = self._clock.steady_ns() + int(INTERVAL_S * 1e9)
            await asyncio.sleep(INTERVAL_S)
            self._metrics.event_loop_lag_seconds.observe(max(0, self._clock.steady_ns() - due_ns) / 1e9)
            self._driver.give_up_overdue()
            if self._driver.replica.group.leaderless_ticks >= ALONE_TICKS or self._driver.removal.known:
                self._end_live_reads()
            self._driver.settle()
            self._driver.reclaim()
            self._driver.look()
            self._making_way.look()
            if (group := self._driver.replica.group).by_itself:  # It has no ticks.
                group.lead.look(group.time.at(self._driver.now()))

    async def _behind(self) -> None:
        """End the live reads while this node is led, and yet has nothing new to show: others have.

        Its readers would hear nothing for as long as its disk has no room, say.
        """
        core = self._driver.replica.group.core
        while True:
            await asyncio.sleep(BEHIND_S)
            if core.leader in (None, core.node):
                continue
            try:
                async with asyncio.timeout(BEHIND_S):
                    await self._driver.barrier()
            except (TimeoutError, ClusterError):
                if core.leader is not None:
                    self._end_live_reads()

    async def _every_second(self, chore: Task) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            if not self._driver.replica.group.can_read:
                continue  # The leader does it.
            try:
                await chore()
            except StorageError as error:
                self._driver.fail(error)
            except ClusterError as error:
                log.info("%s waits: %s", chore.__name__, error)

    async def expire(self) -> None:
        """Look at the streams that are due in either index, and wait until all are settled."""
        self._streams.lifetimes.tidy()
        now = self._driver.now()
        group = self._driver.replica.group
        few = Few()
        for wall, until_ms in ((False, group.time.at(now)), (True, now.wall_ms)):
            # A round begins where the last one stopped: entries that wait (read since they were written, or given time
            # by a leader that just began) never keep it from those behind them.
            entries = group.store.committed.due(wall=wall, until_ms=until_ms, limit=PER_ROUND, after=self._after[wall])
            self._after[wall] = entries[-1] if len(entries) == PER_ROUND else None
            for entry in entries:
                await few.add(self._settle(entry))
        await few.settled()

    def _settle(self, entry: Due) -> Answer | None:
        """End the stream, or move its entry to the deadline it has now; None when neither is possible yet."""
        ended = self._streams.lifetimes.expire_if_due(entry.path)
        if ended is not None:
            return ended
        meta = self._driver.replica.group.store.committed.meta(entry.ref)
        if meta is None or meta.ttl_s is None or meta.touched_at + meta.ttl_s * 1000 <= entry.due_ms:
            return None
        return self._driver.propose(Rearm(entry.path, entry.ref.id), COMMAND_BYTES)
