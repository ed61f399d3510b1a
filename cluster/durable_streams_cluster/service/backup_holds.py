"""The calls with which a backup holds and releases a shard, and the expiry of abandoned holds.

``streams.backup_holds`` has the rules that the state machine applies.
"""

import logging

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import Hold, Release
from durable_streams_cluster.streams.outcomes import Held, Released

log = logging.getLogger(__name__)

HOLD = Method("backup.hold", Hold, Held)
"""Defer the shard's Pin and Unpin commands. Every attempt at a backup needs its own ID."""
RELEASE = Method("backup.release", Release, Released)
"""End a hold. The checkpoints are consistent only if every shard answers ``was_held``."""

MAX_HOLD_MS = 30_000
"""The age at which the leader releases a hold."""


class BackupHolds:
    """The server of ``HOLD`` and ``RELEASE``."""

    def __init__(self, group: GroupHandle, shards: ShardCalls) -> None:
        self._group = group
        shards.serve(HOLD, self._hold)
        shards.serve(RELEASE, self._release)

    async def _hold(self, command: Hold) -> Held:
        outcome = await self._group.propose(command)
        assert isinstance(outcome, Held)
        return outcome

    async def _release(self, command: Release) -> Released:
        outcome = await self._group.propose(command)
        assert isinstance(outcome, Released)
        return outcome

    async def expire_holds(self) -> None:
        """Release the holds that are too old. The leader calls this periodically."""
        for hold in self._group.view.group_state().holds:
            if self._group.cluster_time_ms() - hold.since_ms >= MAX_HOLD_MS:
                await self._release(Release(hold.backup_id, hold.since_ms))
                log.warning("backup hold expired", extra={"fields": {"backup": hold.backup_id}})
