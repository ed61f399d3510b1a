"""The storage usage of each owner, summed over all shards."""

import asyncio

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.usage import ZERO_USAGE, OwnerUsage
from durable_streams_proto.v1 import admin_pb2 as pb

PAGE_SIZE = 1000
"""Page size of the ``Usage`` RPC; see admin.proto."""
CALL_TIMEOUT_S = 5.0

UsagePage = list[tuple[str, OwnerUsage]]

LIST_USAGE = Method("admin.list_usage", str, UsagePage)
"""Lists one page of a shard's owners that sort after the given one."""
GET_USAGE = Method("admin.get_usage", str, UsagePage)
"""Returns a page that holds only the given owner."""


class UsageLister:
    """The source of the ``Usage`` RPC. Each shard answers from one replica, without a read barrier."""

    def __init__(self, view: StreamReader, shards: ShardCalls) -> None:
        self._view = view
        self._shards = shards
        shards.serve(LIST_USAGE, self._list_local)
        shards.serve(GET_USAGE, self._get_local)

    async def list_owners(self, request: pb.UsageRequest) -> pb.UsageResponse:
        """Return the requested owner, or else one page of the owners that sort after ``request.after``.

        Raises:
            Unavailable: A shard did not respond.
        """
        shards = range(self._shards.slots.shard_count)
        totals: dict[str, OwnerUsage] = {}
        for page in await asyncio.gather(*(self._list_shard(shard, request) for shard in shards)):
            for owner, usage in page:
                totals[owner] = totals.get(owner, ZERO_USAGE) + usage
        # An owner in the first page of the union is also in the first page of every shard on which it has streams.
        return pb.UsageResponse(
            owners=[
                pb.OwnerUsage(owner=owner, streams=totals[owner].streams, stored_bytes=totals[owner].stored_bytes)
                for owner in sorted(totals)[:PAGE_SIZE]
            ]
        )

    async def _list_shard(self, shard: int, request: pb.UsageRequest) -> UsagePage:
        try:
            if request.owner:
                return await self._shards.call(shard, GET_USAGE, request.owner, timeout_s=CALL_TIMEOUT_S)
            return await self._shards.call(shard, LIST_USAGE, request.after, timeout_s=CALL_TIMEOUT_S)
        except (Unavailable, OutcomeUnknown) as error:
            raise Unavailable(f"cannot read the usage of shard {shard}: {error}") from None

    async def _list_local(self, after: str) -> UsagePage:
        return self._view.list_usage(after, PAGE_SIZE)

    async def _get_local(self, owner: str) -> UsagePage:
        return [(owner, self._view.usage(owner))]
