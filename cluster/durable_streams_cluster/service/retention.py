"""Enforcement of size and age retention. The leader trims a bounded number of streams per round."""

import asyncio
import contextlib
from itertools import islice

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.errors import Overloaded, StorageError
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.scan import PER_ROUND, Few, Walk, is_there
from durable_streams_cluster.streams import retention
from durable_streams_cluster.streams.commands import Trim
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

SLICE = 50
"""Streams checked between yields to the event loop. It also yields after each append it reads, which may be large."""
REMEMBERED = 20_000
"""Maximum number of streams for which the time of the oldest append is cached."""
COMMAND_BYTES = 512
"""Approximate memory held by a command, in bytes."""


class Retention:
    """The trimmer of streams whose prefix policy limits their size or age."""

    def __init__(self, group: GroupHandle, policies: Policies) -> None:
        self._group = group
        self._policies = policies
        self._grown: dict[str, None] = {}
        self._oldest: dict[StreamRef, tuple[int, int]] = {}
        """Cache for age retention: each stream's head (bytes) and the cluster time (ms) of the append there."""
        self.applies = bool(policies.trimmed)
        """Whether any prefix has a retention policy."""
        self._walk = Walk(group.view, policies.trimmed)

    def grew(self, path: str) -> None:
        """Queue the stream for trimming if it exceeds its size limit. This runs for every append and must be cheap."""
        keep = self._policies.of(path).retain_bytes if self.applies else None
        # Only the leader trims. Its scan finds streams that grew through other nodes.
        if keep is None or not self._group.is_active_leader:
            return
        with contextlib.suppress(StorageError):  # Do not fail the append. The scan hits the same error.
            found = self._find(path)
            if found is not None and retention.exceeds(found[1], keep):
                self._grown[path] = None

    async def round(self) -> None:
        """Trim the queued streams and the next batch from the scan of all streams with a retention policy."""
        if not self.applies:
            return
        few = Few()
        for number, path in enumerate(dict.fromkeys([*islice(self._grown, PER_ROUND), *self._walk.next()]), 1):
            self._grown.pop(path, None)
            await few.add(await self._trim(path))
            if number % SLICE == 0:
                await asyncio.sleep(0)
        await few.settled()

    def _find(self, path: str) -> tuple[StreamRef, StreamMeta] | None:
        view = self._group.view
        ref = view.find(path)
        meta = view.meta(ref) if ref is not None else None
        return (ref, meta) if ref is not None and meta is not None and not meta.deleted else None

    async def _trim(self, path: str) -> Answer | None:
        found = self._find(path)
        if found is None:
            return None
        ref, meta = found
        before = await self._cut(path, ref, meta)
        if before <= meta.head:
            return None
        try:
            return self._group.propose(Trim(path, ref.id, before), COMMAND_BYTES)
        except Overloaded:
            self._grown[path] = None  # Retry in a later round.
            return None

    async def _cut(self, path: str, ref: StreamRef, meta: StreamMeta) -> int:
        policy = self._policies.of(path)
        view = self._group.view
        before = meta.head
        if policy.retain_bytes is not None:
            before = retention.cut_by_size(view, ref, meta, policy.retain_bytes)
        if policy.retain_age_s is not None:
            before_ms = self._group.cluster_time_ms() - policy.retain_age_s * 1000
            before = max(before, await self._cut_by_age(ref, meta, before_ms))
        return before

    async def _cut_by_age(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        view = self._group.view
        head, oldest_ms = self._oldest.get(ref, (-1, 0))
        if head != meta.head:
            found_ms = retention.oldest_ms(view, ref, meta)
            if found_ms is None:
                return meta.head
            oldest_ms = found_ms
            self._oldest.pop(ref, None)
            if len(self._oldest) >= REMEMBERED:
                del self._oldest[next(iter(self._oldest))]
            self._oldest[ref] = meta.head, oldest_ms
            await asyncio.sleep(0)
        if oldest_ms >= before_ms:
            return meta.head
        looking = retention.cut_by_age(view, ref, meta, before_ms)
        while True:
            if not is_there(view, ref, meta):
                return meta.head
            try:
                next(looking)
            except StopIteration as cut:
                return int(cut.value)
            await asyncio.sleep(0)
