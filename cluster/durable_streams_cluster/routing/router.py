"""The stream service of a whole deployment, which passes each request to the shard that owns its path."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import (
    Listing,
    OffsetSentinel,
    Page,
    PrefixShard,
    ReadRejected,
    ReadStart,
    StreamInfo,
    Watch,
)
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import MAX_LISTING_BYTES
from durable_streams_cluster.common.path_cache import PathCache
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.routing.listing import merge_listings
from durable_streams_cluster.routing.shard_client import QUEUE_TIMEOUT_S
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_cluster.streams.commands import WriteCommand
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_proto.slots import SlotMap

MAX_MERGES = 8
"""Number of listings that are merged at a time. Each holds the rows of some shards while it waits for the others."""


class Router:
    """The ``StreamService`` over all shards.

    A path always goes to the same service, so the router preserves the order of a caller's writes to a stream. It
    queues only the listings that need every shard, so a shard that is down does not hold up the others.

    Attributes:
        slots: The assignment of slots to shards.
        shards: The service of each shard, by shard number. On a node, that of its own shard is the local service.
    """

    def __init__(self, slots: SlotMap, shards: Sequence[ShardService]) -> None:
        self._merge_permits = WorkQueue(MAX_MERGES)
        self.assign(slots, shards)

    def assign(self, slots: SlotMap, shards: Sequence[ShardService]) -> None:
        """Replace the slot map and the services. Writes keep their order only if the old services send no more."""
        if len(shards) != slots.shard_count:
            raise ValueError(f"cannot route to {slots.shard_count} shards with {len(shards)} stream services")
        self.slots = slots
        self.shards = shards
        self._routes = PathCache[str, ShardService](lambda path: shards[slots.shard_of(path)])

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID known here for the shard of ``path``."""
        return self._routes[path].last_stream_id(path)

    def last_stream_ids(self) -> list[int]:
        """Return the highest stream ID known here for each shard."""
        return [shard.last_stream_id("") for shard in self.shards]

    async def read_last_stream_id(self, path: str) -> int:
        """Return the highest stream ID of the shard of ``path``, with a linearizable read."""
        return await self._routes[path].read_last_stream_id(path)

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Submit a write to the shard of its path. A fork is created by its own shard, not by that of its source."""
        return self._routes[command.path].submit(command)

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Return a stream's metadata without renewing its TTL."""
        return await self._routes[path].head(path)

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Return up to ``limit`` streams whose paths start with ``prefix`` and follow ``after`` in the listing.

        Raises:
            ClusterError: A shard that may store such a stream did not respond.
        """
        if self._is_on_one_shard(prefix):
            return await self._routes[prefix].list_streams(prefix, after, limit, forks_of, descending=descending)
        try:
            async with asyncio.timeout(QUEUE_TIMEOUT_S) as queue_timeout, self._merge_permits.permit(MAX_LISTING_BYTES):
                queue_timeout.reschedule(None)
                return await merge_listings(self.shards, prefix, after, limit, forks_of, descending=descending)
        except TimeoutError:
            raise Unavailable(
                "earlier listings are still waiting for a slow or unavailable shard; retry later"
            ) from None

    def prefix_shards(self, prefix: str) -> Sequence[PrefixShard]:
        """Return the shards that may have streams under ``prefix``."""
        if self._is_on_one_shard(prefix):
            return self._routes[prefix].prefix_shards(prefix)
        return [
            replace(part, owns=partial(self._is_owner, shard))
            for shard in self.shards
            for part in shard.prefix_shards(prefix)
        ]

    def _is_on_one_shard(self, prefix: str) -> bool:
        has_routing_key = "/-/" in f"/{prefix}"
        return has_routing_key or len(self.shards) == 1

    def _is_owner(self, shard: ShardService, path: str) -> bool:
        return self._routes[path] is shard

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read up to one page, starting at ``at``."""
        return await self._routes[path].read(path, at, max_bytes, limit=limit, linearizable=linearizable)

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return the result of a linearizable ``read`` if it is available without waiting, otherwise None."""
        return self._routes[path].read_nowait(path, at, max_bytes)

    def watch(self, path: str) -> Watch:
        """Return a watch on the stream at ``path``."""
        return self._routes[path].watch(path)
