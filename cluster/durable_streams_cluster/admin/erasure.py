"""The erasure cycle, which removes deleted data from a node's files, and the purge requests that start it early.

A purge is replicated state (``GroupState.last_purge``), so it also reaches a member that is down or restarts.
See docs/design/storage.md#erasure.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Unavailable
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import MAX_FORK_DEPTH
from durable_streams_cluster.common.threads import DISK_TIMEOUT_S, BlockingRunner
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service.background import EXPIRY_ENTRIES_PER_ROUND, INTERVAL_S
from durable_streams_cluster.service.expiry import NEW_LEADER_GRACE_MS
from durable_streams_cluster.storage.data_dir import ERASED_FILE, read_creation_time_ms, write_file_atomic
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import Purge
from durable_streams_cluster.telemetry.metrics import Metric, gauge
from durable_streams_proto.v1.admin_pb2 import PurgeRequest, PurgeResponse, ShardPurge
from durable_streams_proto.v1.peer_pb2 import ErasureStatus

log = logging.getLogger(__name__)

POLL_S = 0.25
START_FRACTION = 1 / 2
"""A cycle starts when the last one has this age, as a fraction of ``erase-within``. The rest is its time to finish."""
FOLLOWER_GRACE_FRACTION = 5 / 8
"""Up to this age, a leader keeps its log for a follower that is down, so that a restart does not cause a snapshot."""
BUCKET_LAG_FRACTION = 1 / 4
"""The normal limit on the age of the last sweep, as a fraction of ``erase-within``."""
CALL_TIMEOUT_S = 8.0
UNPIN_WAIT_S = 4.0
UNPIN_POLL_S = 0.02
_WAITING_FOR_BUCKET = "waiting for the leader to rewrite partly deleted blocks in the bucket; its log shows any error"

AWAIT_UNPINS = Method("admin.await_unpins", int, int)
"""Takes the shard's number, and returns 0 once the shard's deleted forks pin no source on another shard."""
PURGE = Method("admin.purge_shard", int, int)
"""Takes the shard's number, and returns the number of the purge that it has committed."""


class _Cycle(msgspec.Struct, frozen=True):
    """A cycle's start in wall time, and the last purge that it covers. The file ``erased`` holds the last cycle."""

    started_ms: int
    purge: int = 0
    bucket_lag_ms: int = 0
    """The time before the start during which trims may have cut blocks in the bucket that are not rewritten yet."""

    @property
    def erased_ms(self) -> int:
        """The wall time before which all deleted data is erased."""
        return self.started_ms - self.bucket_lag_ms


class Eraser:
    """The runner of a node's erasure cycles. Each cycle erases what was deleted before it started."""

    def __init__(self, *, directory: Path, kv: RocksKv, driver: Driver, clock: Clock, within_s: float) -> None:
        self._file = directory / ERASED_FILE
        self._file_writes = BlockingRunner(f"writing {self._file}", DISK_TIMEOUT_S)
        self._kv = kv
        self._driver = driver
        self._group = driver.group
        self._clock = clock
        self._within_s = within_s
        self._progress = ""
        try:
            self._last = msgspec.json.decode(self._file.read_bytes(), type=_Cycle)
        except msgspec.DecodeError:
            # A restore leaves the file empty. Deleted data may be of any age, so a cycle is due at once.
            self._last = _Cycle(0)
        except FileNotFoundError:
            # Count from the creation of the directory, so that restarts cannot postpone the first cycle.
            self._last = _Cycle(read_creation_time_ms(directory))

    def status(self) -> ErasureStatus:
        """Return the last completed purge and the progress of the running cycle."""
        is_waiting = self._last_ready_purge() < self._group.view.group_state().last_purge
        progress = self._progress or (_WAITING_FOR_BUCKET if is_waiting else "")
        return ErasureStatus(completed_purge=self._last.purge, progress=progress)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the age of the oldest deletion that may not be erased yet, and its limit."""
        age_help = "Data that was deleted longer ago than this is in no file, and cannot be decrypted in the bucket."
        yield gauge("erasure_age_seconds", age_help, self._age_s(self._last.erased_ms))
        yield gauge("erasure_deadline_seconds", "The setting erase-within.", self._within_s)

    async def run(self) -> None:
        """Run a cycle whenever one is due, until cancelled. Raises ClusterError if the shard has no leader."""
        while True:
            await self._wait(
                "", lambda: self._is_due(START_FRACTION) and not self._group.view.group_state().is_read_only
            )
            cycle = self._plan_cycle()
            await self._apply_deletions()
            await self._truncate_log()
            erasure = self._kv.start_erasure()
            while erasure.progress:
                is_disk_low = self._driver.space.pressure() is not DiskPressure.NORMAL
                self._progress = erasure.progress + ("; needs more free disk space" if is_disk_low else "")
                await asyncio.sleep(POLL_S)
            await self._file_writes.run(write_file_atomic, self._file, msgspec.json.encode(cycle))
            self._last = cycle
            log.info("erasure cycle complete", extra={"fields": {"seconds": round(self._age_s(cycle.started_ms))}})

    def _plan_cycle(self) -> _Cycle:
        now_ms = self._clock.wall_ms()
        erased_ms = min(now_ms, max(self._last.erased_ms, self._rewritten_ms()))
        return _Cycle(now_ms, max(self._last.purge, self._last_ready_purge()), now_ms - erased_ms)

    def _rewritten_ms(self) -> int:
        """Return the wall time before which no trim has left a key that decrypts deleted bytes in the bucket."""
        state = self._group.view.bucket_state()
        return state.rewritten_wall_ms if state.live_objects else self._clock.wall_ms()

    async def _apply_deletions(self) -> None:
        """Wait until this replica has deleted the keys of everything that is deleted or expired by now."""
        self._progress = "catching up with the leader"
        await self._group.read_barrier()
        self._progress = "waiting for the removal of expired streams"
        for wall, now_ms in ((False, self._group.cluster_time_ms()), (True, self._group.wall_ms())):
            # The entry of a stream that a read has renewed can stay due, so wait only while the leader makes progress.
            previous = None
            while due := self._group.view.due_expiries(wall=wall, until_ms=now_ms, limit=EXPIRY_ENTRIES_PER_ROUND):
                if due == previous:
                    break
                previous = due
                await asyncio.sleep(NEW_LEADER_GRACE_MS / 1000 + INTERVAL_S)
                await self._group.read_barrier()
        await self._wait("deleting the state that a snapshot replaced", lambda: not self._driver.has_stale_epochs)

    async def _truncate_log(self) -> None:
        """Delete the log entries that are applied by now."""
        keep_from = Index(self._group.view.applied.index + 1)
        # A follower can continue only from an entry that the leader still has, so append one without user data.
        await self._group.propose(Purge())
        await self._wait("waiting for followers to catch up", lambda: not self._is_log_needed(keep_from))
        self._driver.compact_log(keep_from)
        await self._group.propose(Purge())  # The step that appends this entry also writes the deletion.

    def _last_ready_purge(self) -> int:
        """Return the last purge that needs nothing from the bucket anymore. Periodic cycles never wait for that."""
        state = self._group.view.bucket_state()
        return state.rewritten_purge if state.live_objects else self._group.view.group_state().last_purge

    def _is_log_needed(self, keep_from: Index) -> bool:
        return any(
            follower.match < keep_from and (follower.active or not self._is_due(FOLLOWER_GRACE_FRACTION))
            for follower in self._driver.status().followers.values()
        )

    def _is_due(self, fraction: float) -> bool:
        is_purge_pending = self._last_ready_purge() > self._last.purge
        if is_purge_pending or self._age_s(self._last.started_ms) >= fraction * self._within_s:
            return True
        # After an outage of the bucket, the deadline may not leave time to wait for the next regular cycle.
        is_behind = self._age_s(self._last.erased_ms) >= (fraction + BUCKET_LAG_FRACTION) * self._within_s
        return is_behind and self._age_s(self._rewritten_ms()) < BUCKET_LAG_FRACTION * self._within_s

    def _age_s(self, wall_ms: int) -> float:
        # A cycle that ran while the clock was far ahead must not postpone the next one.
        return abs(self._clock.wall_ms() - wall_ms) / 1000

    async def _wait(self, progress: str, is_done: Callable[[], bool]) -> None:
        self._progress = progress
        while not is_done():  # noqa: ASYNC110 (the conditions have no events)
            await asyncio.sleep(POLL_S)


class PurgeRequester:
    """The handler of the Admin API's ``Purge`` call."""

    def __init__(self, group: GroupHandle, shards: ShardCalls) -> None:
        self._group = group
        self._shards = shards
        shards.serve(AWAIT_UNPINS, self._await_unpins)
        shards.serve(PURGE, self._commit)

    async def purge(self, _request: PurgeRequest) -> PurgeResponse:
        """Commit a purge on every shard. A shard that fails does not affect the others."""
        shards = range(self._shards.slots.shard_count)
        # A cycle that started before an ``Unpin`` arrived would keep the data that the deleted fork inherited.
        # An ``Unpin`` can queue the next one on a shard that has already answered, so even a round that finds only
        # empty outboxes does not prove that a cascade has ended. However, each round advances it by at least one level.
        for _ in range(MAX_FORK_DEPTH if len(shards) > 1 else 1):
            waits = await asyncio.gather(*(self._request(shard, AWAIT_UNPINS, UNPIN_WAIT_S + 1) for shard in shards))
            if any(wait.error for wait in waits):
                break
        purges = await asyncio.gather(*(self._request(shard, PURGE, CALL_TIMEOUT_S) for shard in shards))
        return PurgeResponse(shards=[wait if wait.error else purge for wait, purge in zip(waits, purges, strict=True)])

    async def _request(self, shard: int, method: Method[int, int], timeout_s: float) -> ShardPurge:
        try:
            return ShardPurge(number=await self._shards.call(shard, method, shard, timeout_s=timeout_s))
        except ClusterError as error:
            return ShardPurge(error=str(error))

    async def _await_unpins(self, _shard: int) -> int:
        await self._group.read_barrier()
        for _ in range(round(UNPIN_WAIT_S / UNPIN_POLL_S)):
            if not self._group.view.queued_unpins(None, 1):
                return 0
            await asyncio.sleep(UNPIN_POLL_S)
        raise Unavailable("deleted forks still keep data on another shard, which is unavailable, busy or in a backup")

    async def _commit(self, _shard: int) -> int:
        await self._group.read_barrier()
        number = self._group.view.group_state().last_purge + 1
        await self._group.propose(Purge(number))
        return number
