"""Lookups and scans of streams on all shards.

Another shard answers after a read barrier. If it does not answer, the operation raises ``Unavailable``, so an
unreachable shard never looks like missing streams.
"""

import heapq
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing, suppress

from durable_streams_client.types import StreamAck
from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.model import StreamState
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.patterns import Pattern
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel, other_shards, query
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams import offsets, read
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.read import OffsetStatus

MATCHES_PER_RESPONSE = 200

Match = tuple[str, StreamState]
_Lookup = tuple[str, Offset | None]
"""A path, and an offset to classify in its stream."""
_Description = tuple[StreamState | None, OffsetStatus | None]


class _Describe(EncodedStruct, frozen=True):
    lookups: list[_Lookup]
    owner: str | None
    """The principal whose share of the pacer does the work."""


class _Scan(EncodedStruct, frozen=True):
    pattern: str
    requester: str | None
    """The principal whose share of the pacer does the work."""


DESCRIBE = Method("subscriptions.describe", _Describe, list[_Description])
SCAN = Method("subscriptions.scan", _Scan, list[Match])


class StreamCatalog:
    """Client and server of the ``describe`` and ``scan`` calls."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        shards: ShardCalls,
        index: SubscriptionIndex,
        pacer: Pacer,
    ) -> None:
        self._group = group
        self._streams = streams
        self._shards = shards
        self._index = index
        self._pacer = pacer
        shards.serve(DESCRIBE, self._serve_describe)
        shards.serve_stream(SCAN, self._serve_scan)

    async def describe_remote(self, paths: Sequence[str], owner: str | None) -> dict[str, StreamState | None]:
        """Return the state of each path that belongs to another shard, or None if its stream does not exist."""
        lookups: list[_Lookup] = [(path, None) for path in paths if not self._index.is_local(path)]
        return {path: stream for (path, _), (stream, _) in (await self._describe(lookups, owner)).items()}

    async def check_acks(
        self, acks: Sequence[StreamAck], owner: str | None
    ) -> tuple[dict[str, StreamState | None], dict[StreamAck, OffsetStatus | None]]:
        """Like ``describe_remote``, and also classify each acknowledged offset, on whichever shard it is."""
        lookups: dict[StreamAck, _Lookup] = {}
        statuses: dict[StreamAck, OffsetStatus | None] = {}
        for ack in acks:
            path = ack.path.strip("/")
            offset = None
            with suppress(ValueError):  # The caller rejects a malformed offset.
                offset = offsets.parse(ack.offset)
            if not self._index.is_local(path):
                lookups[ack] = path, offset
            elif offset is not None:
                statuses[ack] = await self._classify_with_download(path, offset)
        descriptions = await self._describe(list(lookups.values()), owner)
        streams = {path: stream for (path, _), (stream, _) in descriptions.items()}
        return streams, statuses | {ack: descriptions[lookup][1] for ack, lookup in lookups.items()}

    async def _classify_with_download(self, path: str, offset: Offset) -> OffsetStatus | None:
        async def classify() -> OffsetStatus | None:
            return self.classify_local(path, offset)

        return await self._streams.cold.run(classify)

    def classify_local(self, path: str, offset: Offset) -> OffsetStatus | None:
        """Classify an acknowledged offset of a stream on this shard. Return None if the stream does not exist.

        Raises:
            BlockMissing: The offset is in a block that must be downloaded first.
        """
        stream = self._streams.expiry.lookup_local(path)
        if not isinstance(stream, tuple):
            return None
        ref, meta = stream
        if offset.position <= meta.remote_upto:
            # Inherited data is never pending, so the ancestor's shard need not confirm that an append ends here.
            return read.classify_by_metadata(self._group.view, meta, offset) or OffsetStatus.BOUNDARY
        return read.classify_offset(self._group.view, ref, meta, offset)

    async def scan(self, pattern: str, requester: str | None) -> AsyncGenerator[Match]:
        """Yield the streams of all shards that match a pattern, in path order."""
        request = _Scan(pattern, requester)
        scans = [self._scan_remote(shard, request) for shard in other_shards(self._shards)]
        scans.append(self._scan_local(request))
        async with AsyncExitStack() as stack:
            heads: list[tuple[str, int, StreamState]] = []

            async def advance(source: int) -> None:
                if (match := await anext(scans[source], None)) is not None:
                    heapq.heappush(heads, (match[0], source, match[1]))

            for source, scan in enumerate(scans):
                await stack.enter_async_context(aclosing(scan))
                await advance(source)
            while heads:
                path, source, stream = heapq.heappop(heads)
                yield path, stream
                await advance(source)

    async def _describe(self, lookups: list[_Lookup], owner: str | None) -> dict[_Lookup, _Description]:
        by_shard: dict[int, list[_Lookup]] = {}
        for lookup in lookups:
            by_shard.setdefault(self._shards.slots.shard_of(lookup[0]), []).append(lookup)
        responses = await gather_or_cancel(
            query(self._shards, shard, DESCRIBE, _Describe(batch, owner)) for shard, batch in by_shard.items()
        )
        return {
            lookup: description
            for batch, response in zip(by_shard.values(), responses, strict=True)
            for lookup, description in zip(batch, response, strict=True)
        }

    async def _scan_local(self, request: _Scan) -> AsyncGenerator[Match]:
        async for path in self._index.matching_paths(Pattern(request.pattern), request.requester):
            if (stream := self._index.lookup_local(path)) is not None:
                yield path, stream

    async def _scan_remote(self, shard: int, request: _Scan) -> AsyncGenerator[Match]:
        async with aclosing(self._shards.stream(shard, SCAN, request)) as responses:
            async for matches in responses:
                await self._pacer.acquire(request.requester, len(matches) // 4)
                for match in matches:
                    yield match

    async def _serve_describe(self, request: _Describe) -> list[_Description]:
        await self._group.read_barrier()
        await self._pacer.acquire(request.owner, len(request.lookups))
        descriptions: list[_Description] = []
        for path, offset in request.lookups:
            status = await self._classify_with_download(path, offset) if offset is not None else None
            descriptions.append((self._index.lookup_local(path), status))
        return descriptions

    async def _serve_scan(self, request: _Scan) -> AsyncGenerator[list[Match]]:
        await self._group.read_barrier()
        matches: list[Match] = []
        async for match in self._scan_local(request):
            matches.append(match)
            if len(matches) == MATCHES_PER_RESPONSE:
                yield matches
                matches = []
        yield matches
