"""The stream service on the local replica.

Reads use the committed state, and writes pass the stages of ``write_path``. Writes and linearizable reads treat an
expired stream as deleted (see ``ExpiryManager``).

A read returns a page: consecutive records of one stream. To build a page, the service reads the records in slices and
yields to the event loop between slices. Only a small page is built at once. Any other waits for its turn and for memory
(``resources.page_budget``), and holds no records or storage iterators meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import chain

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.incarnation import IncarnationBinder
from durable_streams_cluster.api.interface import (
    BadOffset,
    BytePosition,
    ListedStream,
    Listing,
    OffsetGone,
    OffsetSentinel,
    Page,
    PrefixShard,
    ReadRejected,
    ReadStart,
    Since,
    StreamInfo,
    Tail,
)
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.errors import DataLoss, Overloaded, StorageError, Unavailable
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import MAX_LISTING_BYTES, RESERVED_PREFIX, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.replica.notifier import AppendedRecords
from durable_streams_cluster.resources.page_budget import PageBudget
from durable_streams_cluster.resources.page_memory import SMALL_PAGE_BYTES
from durable_streams_cluster.resources.write_shares import WriteShares
from durable_streams_cluster.service.backup_holds import BackupHolds
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.expiry import ExpiryManager, LookupResult
from durable_streams_cluster.service.fork_intents import IntentCoordinator
from durable_streams_cluster.service.fork_protocol import ForkSteps
from durable_streams_cluster.service.forks import ForkResolver
from durable_streams_cluster.service.inherited import (
    NO_INHERITED_RECORDS,
    InheritedReader,
    InheritedRecords,
    SegmentLost,
)
from durable_streams_cluster.service.leader_hooks import ServiceLeaderHooks
from durable_streams_cluster.service.leases import LeaseManager
from durable_streams_cluster.service.listing_changes import ListingChangeLog
from durable_streams_cluster.service.page_cache import PageBounds, PageCache, PageKey
from durable_streams_cluster.service.pins import PinManager
from durable_streams_cluster.service.reconciliation import Reconciler
from durable_streams_cluster.service.remote_usage import WATCH_USAGE, RemoteUsage, UsageReporter
from durable_streams_cluster.service.retention import RetentionManager
from durable_streams_cluster.service.scan import is_stored_data_unchanged, run_slices
from durable_streams_cluster.service.seeker import MAX_ATTEMPTS, Seeker, SeekResult
from durable_streams_cluster.service.segment_server import QUERY_SEGMENT, SegmentServer
from durable_streams_cluster.service.stream_info import describe_listed_stream, describe_stream, estimate_row_bytes
from durable_streams_cluster.service.unpin_outbox import UnpinOutbox
from durable_streams_cluster.service.watches import LocalWatches
from durable_streams_cluster.service.write_path import (
    AppendValidator,
    BindingStage,
    ForkStage,
    NextStage,
    PolicyStage,
    PrefetchStage,
    QuotaStage,
)
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.storage.prefetch import (
    SEARCH_PREFETCH_BYTES,
    Plan,
    plan_data,
    plan_listing,
    plan_range,
    plan_stream,
)
from durable_streams_cluster.storage.stream_reader import BlockMissing, StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.blocks import MAX_BLOCK_MEMORY_BYTES
from durable_streams_cluster.streams.commands import (
    CloseSession,
    WriteCommand,
)
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, format_stream_id, is_json, media_type
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.streams.records import ChunkedRecord, Record, StoredRecord, limit_records
from durable_streams_cluster.streams.seek import MessageCounter
from durable_streams_cluster.telemetry.supervisor import Task

AFTER_RESERVED = f"{RESERVED_PREFIX}\U0010ffff"
"""A path that sorts after all internal streams. A listing skips those streams by resuming after this path."""

LIST_SLICE = 32
"""Number of streams that a listing examines before it yields to the event loop."""

MAX_LISTINGS = 2
"""Number of listings that are built at a time. Each holds up to ``MAX_LISTING_BYTES``."""

MAX_FILTERED_STREAMS = 10_000
"""Number of streams that a listing's filter may reject before the page ends, so that a request's work is bounded."""

SLICE_RECORDS = 250
"""Number of records that a page build reads before it yields to the event loop; about two milliseconds of work."""

FIRST_SLICE_RECORDS = 64
"""Number of records from which a page is not built at once, however small they are."""

MAX_PAGE_APPENDS = 50_000
"""Number of appends after which a page takes no further record. Encoding a page costs time for each append."""

CRLF_WAIT_S = 1.0
"""Time limit for fetching the byte before a page that starts with LF from another shard, to check for CR."""

_PendingPage = Callable[[], Awaitable[Page | None]]
"""A page that cannot be built at once. The result is None if its records are removed before the build ends."""
_PendingRead = Callable[[], Awaitable[Page | ReadRejected | None]]
"""The same for a read whose offset has not been checked yet."""


class LocalStreamService:
    """The ``StreamService`` of a node that holds a replica."""

    def __init__(
        self,
        group: GroupHandle,
        limits: Limits,
        *,
        policies: Policies,
        authenticator: Authenticator | None,
        validators: Sequence[AppendValidator],
        shards: ShardCalls,
        bucket: Bucket | None = None,
    ) -> None:
        """Create the service. ``authenticator`` supplies per-owner quotas; it is None if authentication is disabled."""
        self._group = group
        self._limits = limits
        self._policies = policies
        registry = group.metrics.limit_registry
        self.cold = ColdReader(group, bucket, limits.shares.cold_block_bytes)
        self.inherited = InheritedReader(group.view, shards, limits.shares.inherited_bytes)
        shards.serve(QUERY_SEGMENT, SegmentServer(group, self.cold, self._read_barrier).answer)
        self.retention = RetentionManager(group, policies, self.inherited)
        self.leases = LeaseManager(group)
        self.expiry = ExpiryManager(group)
        self.leader_hooks = ServiceLeaderHooks(policies, self.expiry, self.leases)
        self._prefetcher = group.prefetcher
        self.fork_steps = ForkSteps()
        self._outbox = UnpinOutbox(group, shards, self.fork_steps)
        coordinator = IntentCoordinator(group, shards, self._outbox, self.fork_steps)
        self._fork_resolver = ForkResolver(
            group, shards.slots, coordinator, self.inherited, self.cold, limits.proposal_timeout_s
        )
        pins = PinManager(group, shards, self._fork_resolver, self._outbox, self.fork_steps)
        self.leader_tasks: dict[str, Task] = {"backup-holds": BackupHolds(group, shards).expire_holds}
        """The tasks of forks across shards, which the active leader must call periodically."""
        if shards.slots.shard_count > 1:
            self.leader_tasks |= {
                "fork-intents": coordinator.finish_leftovers,
                "unpin-outbox": self._outbox.deliver_all,
                "pin-audit": pins.audit_pins,
                "reconciliation": Reconciler(group, shards).finish_recovery,
            }
        self._view = self._group.view
        self.remote_usage = RemoteUsage(shards, lambda: authenticator is not None and authenticator.has_owner_quotas)
        shards.serve_stream(WATCH_USAGE, UsageReporter(group).watch)
        self._pages = PageCache(limits.shares.page_cache_bytes)
        self._listing_permits = WorkQueue(MAX_LISTINGS)
        self._listing_changes = ListingChangeLog(group, self._read_barrier)
        self._seeker = Seeker(self._view, self.inherited, self.expiry.lookup_local)
        self.page_budget = PageBudget(limits.shares.page_bytes, limits.write_timeout_s)
        self._first_stage = self._connect_write_stages(policies, validators, authenticator)
        self._write_shares = WriteShares(limits, registry, self._first_stage.submit)
        self.watches = LocalWatches(group.notifier, self._appended_page, group.metrics)
        registry.register(Limit.PAGE_BYTES, self.page_budget.measure)
        registry.register(Limit.INHERITED_BYTES, self.inherited.measure)

    # ------------------------------------------------------------------------------------------------------- writes

    def _connect_write_stages(
        self, policies: Policies, validators: Sequence[AppendValidator], authenticator: Authenticator | None
    ) -> PrefetchStage:
        """Create the stages that this node needs, from the last to the first, and return the first."""
        group = self._group
        next_stage: NextStage = ForkStage(group, self._fork_resolver).submit
        if authenticator is not None:
            next_stage = QuotaStage(
                group, next_stage, authenticator=authenticator, remote_usage=self.remote_usage, expiry=self.expiry
            ).submit
        if policies:
            next_stage = PolicyStage(group, next_stage, policies=policies, validators=validators).submit
        binding = BindingStage(
            group,
            next_stage,
            binder=IncarnationBinder(self.read_last_stream_id),
            expiry=self.expiry,
            retention=self.retention,
            cold=self.cold,
            outbox=self._outbox,
        )
        return PrefetchStage(group, binding.submit)

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID that this node has applied."""
        return self._view.group_state().next_stream_id - 1

    async def read_last_stream_id(self, path: str) -> int:
        """Return the highest stream ID of this shard, with a linearizable read."""
        await self._read_barrier()
        return self.last_stream_id(path)

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Submit a write, within the current principal's share of the writes in flight."""
        if current_principal.get() is None:  # Saves a call for each append without authentication.
            return self._first_stage.submit(command)
        return self._write_shares.submit(command)

    async def close_session(self, command: CloseSession) -> Session | None:
        """Close a router's session, and return it unless it may have been evicted."""
        await self._group.propose(command)
        try:
            return self._view.session(command.session_id)
        except StorageError as error:
            raise self._group.fail(error) from error

    # -------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Return a stream's metadata without renewing its TTL."""
        try:
            await self._prefetcher.load(plan_stream(self._view, path))
            lookup = await self.expiry.lookup(path)
            return describe_stream(self._view, *lookup) if isinstance(lookup, tuple) else lookup
        except StorageError as error:
            raise self._group.fail(error) from error

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Return up to ``limit`` streams whose paths start with ``prefix`` and follow ``after`` in the listing."""
        try:
            await self._read_barrier()
            async with self._listing_permits.permit(MAX_LISTING_BYTES):
                return await self._list(prefix, after, limit, forks_of, descending=descending)
        except StorageError as error:
            raise self._group.fail(error) from error

    def prefix_shards(self, prefix: str) -> Sequence[PrefixShard]:
        """Return this shard."""
        return [PrefixShard(partial(self.list_streams, prefix), partial(self._listing_changes.wait, prefix))]

    async def _read_barrier(self) -> None:
        if self._group.is_sole_voter:
            self.expiry.require_leadership()
        else:
            await self._group.read_barrier()

    async def _list(self, prefix: str, after: str, limit: int, forks_of: str, *, descending: bool) -> Listing:
        infos: list[ListedStream] = []
        page_bytes = filtered_count = 0
        while True:
            await asyncio.sleep(0)  # Also before the first slice, or a burst of short listings would never yield.
            await self._prefetcher.load(plan_listing(prefix, after, descending=descending))
            count = LIST_SLICE if forks_of else min(limit - len(infos), LIST_SLICE)
            paths = self._view.load_paths(prefix, after, count, descending=descending)
            await self._prefetcher.load_all(plan_stream(self._view, path) for path in paths)
            for path in paths:
                is_hidden = path.startswith(RESERVED_PREFIX) and not prefix.startswith(RESERVED_PREFIX)
                if is_hidden:
                    # The next batch starts after paths[-1], past all internal streams.
                    paths = [RESERVED_PREFIX if descending else AFTER_RESERVED]
                    break
                if (stream := self._view.find_live(path)) is None:
                    continue
                if forks_of and not stream[1].descends_from(forks_of):
                    filtered_count += 1
                    if filtered_count == MAX_FILTERED_STREAMS:
                        return Listing(infos, path)
                    continue
                # Only the leader knows of recent TTL renewals. Other nodes list an expired stream until they apply its
                # Expire command.
                is_known_expired = self._group.is_leader and self.expiry.is_due(*stream, self._group.cluster_time_ms())
                if is_known_expired:
                    continue
                info = describe_listed_stream(self._view, *stream)
                page_bytes += estimate_row_bytes(info)
                if page_bytes > MAX_LISTING_BYTES:
                    return Listing(infos, infos[-1].path)
                infos.append(info)
                if len(infos) == limit:
                    return Listing(infos, path)
            if not paths:
                return Listing(infos, None)
            after = paths[-1]

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read up to one page, starting at ``at``. A page never ends in the middle of an append."""
        if self._group.has_failed:
            raise Unavailable("this node has failed and is stopping")
        try:
            if not self._view.has_cached_stream(path):
                await self._prefetcher.load(plan_stream(self._view, path))
            lookup = await self.expiry.lookup(path, renew=True) if linearizable else self.expiry.lookup_local(path)
            bounds = PageBounds(min(max_bytes or MAX_OFFSET_PART, self._limits.max_read_bytes), limit)
            try:
                return await self._read_page(path, lookup, at, bounds)
            except BlockMissing:
                pass
            is_sequential = limit is None and isinstance(at, Offset | OffsetSentinel)
            return await self.cold.run(
                lambda: self._read_page(path, self.expiry.lookup_local(path), at, bounds),
                bounds.max_bytes if is_sequential else 0,
            )
        except SegmentLost as lost:
            return await self._explain_lost_segment(path, lookup, lost)
        except StorageError as error:
            raise self._group.fail(error) from error

    async def _read_page(
        self, path: str, lookup: LookupResult, at: ReadStart, bounds: PageBounds
    ) -> Page | ReadRejected:
        """Read a page, and start again if its records are removed meanwhile. Raises ``BlockMissing``."""
        for _ in range(MAX_ATTEMPTS):
            page: Page | ReadRejected | _PendingRead | None
            if isinstance(at, Tail | Since | BytePosition) or (isinstance(lookup, tuple) and lookup[1].inherited):
                await self._prefetcher.load(_plan_search(self._view, path, at, bounds))
                lookup = self.expiry.lookup_local(path)
                page = await self._find_and_read(path, lookup, at, bounds)
            elif callable(page := self._read_local(lookup, at, bounds)):
                page = await page()
            if page is not None:
                return page
            lookup = self.expiry.lookup_local(path)
        raise Overloaded(
            Limit.READ_ATTEMPTS, "cannot read the stream: it was trimmed or compacted during every attempt"
        )

    async def _explain_lost_segment(self, path: str, before: LookupResult, lost: SegmentLost) -> ReadRejected:
        """Report lost data only if the fork still exists. Deleting a fork also releases its segments."""
        try:
            # The other shard may have dropped the segment before this replica has applied the deletion.
            current = await self.expiry.lookup(path)
        except StorageError as error:
            raise self._group.fail(error) from error
        if not isinstance(current, tuple):
            return current
        return OffsetGone(lost.end) if isinstance(before, tuple) and before[0] == current[0] else NotFound()

    async def _find_and_read(
        self, path: str, lookup: LookupResult, at: ReadStart, bounds: PageBounds
    ) -> Page | ReadRejected | None:
        """Run a read that needs a search or other shards. Return None if its records are removed in the meantime."""
        found = await self._find_start(path, lookup, at, bounds)
        if not isinstance(found, SeekResult):
            return found
        ref, meta, start, bounds = found
        async with self.inherited.load_records(
            meta,
            start.position,
            meta.tail if bounds.end is None else bounds.end,
            max_bytes=bounds.max_bytes,
            max_appends=min(bounds.limit or MAX_PAGE_APPENDS, MAX_PAGE_APPENDS),
        ) as inherited:
            if not is_stored_data_unchanged(self._view, ref, meta, start.position):
                return None
            result = self._read_range(ref, meta, start, bounds, inherited)
            page = await result() if callable(result) else result
            return None if page is None else await self._mark_inherited_cr(meta, page)

    async def _find_start(
        self, path: str, lookup: LookupResult, at: ReadStart, bounds: PageBounds
    ) -> SeekResult | ReadRejected:
        """Resolve and validate the start of a read, querying other shards if necessary."""
        if isinstance(at, Tail | Since):
            return await self._seeker.find(path, lookup, at, bounds)
        if not isinstance(lookup, tuple):
            return lookup
        ref, meta = lookup
        if isinstance(at, BytePosition):
            end = await self.inherited.append_end(ref, meta, min(max(at.position, meta.head), meta.tail))
            return SeekResult(ref, meta, meta.offset_at(end), replace(bounds, end=end))
        if isinstance(at, OffsetSentinel):
            return SeekResult(ref, meta, meta.tail_offset if at is OffsetSentinel.NOW else meta.head_offset, bounds)
        status = await self.inherited.classify_offset(ref, meta, at)
        return _reject_start(meta, status) or SeekResult(ref, meta, at, bounds)

    async def _mark_inherited_cr(self, meta: StreamMeta, page: Page) -> Page:
        """Return the page with ``after_cr`` set if it completes a CRLF whose CR is on another shard."""
        if not (page.records and _may_follow_inherited_cr(meta, page.start.position, page.records[0])):
            return page
        try:
            async with asyncio.timeout(CRLF_WAIT_S):
                previous = await self.inherited.byte_at(meta, page.start.position - 1)
        except Unavailable, DataLoss, TimeoutError, SegmentLost:
            return page  # Tailing must not depend on the other shard. At worst, SSE sends two line breaks for one.
        return replace(page, after_cr=True, encoded={}) if previous == b"\r" else page

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return the result of a linearizable ``read`` if it is available without waiting, otherwise None."""
        try:
            if not self._view.has_cached_stream(path) and not self._prefetcher.is_cached(plan_stream(self._view, path)):
                return None
            lookup = self.expiry.lookup_nowait(path)
            if lookup is None or (isinstance(lookup, tuple) and lookup[1].inherited):
                return None
            bounds = PageBounds(min(max_bytes or MAX_OFFSET_PART, self._limits.max_read_bytes))
            page = self._read_local(lookup, at, bounds)
        except BlockMissing:
            return None
        except StorageError as error:
            raise self._group.fail(error) from error
        return None if callable(page) else page

    def _read_local(
        self, lookup: LookupResult, at: Offset | OffsetSentinel, bounds: PageBounds
    ) -> Page | ReadRejected | _PendingRead:
        """Read from the local state."""
        if not isinstance(lookup, tuple):
            return lookup
        ref, meta = lookup
        if at is OffsetSentinel.NOW:
            return self._make_page(ref, meta, meta.tail_offset, [])
        start = meta.head_offset if at is OffsetSentinel.START else at
        assert isinstance(start, Offset)
        page = self._pages.get(_page_key(ref, meta, start, bounds)) if start.position < meta.tail else None
        if page is not None and at is OffsetSentinel.START and page.size <= SMALL_PAGE_BYTES:
            return page  # The head needs no check of the offset.
        if page is None and start.position < meta.tail:
            plan = plan_range(self._view, ref, meta, start.position, start.position + bounds.max_bytes)
            if not self._prefetcher.is_cached(plan):
                return partial(self._read_after_prefetch, ref, meta, start, bounds)
        return self._read_cached(ref, meta, start, bounds)

    async def _read_after_prefetch(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds
    ) -> Page | ReadRejected | None:
        if not is_stored_data_unchanged(self._view, ref, meta, start.position):
            return None
        await self._prefetcher.load(
            plan_range(self._view, ref, meta, start.position, start.position + bounds.max_bytes)
        )
        # A trim up to ``start`` deletes the record that ends there. Only the new head then shows that it is a boundary.
        current = self._view.meta(ref)
        if current is None or not is_stored_data_unchanged(self._view, ref, meta, start.position):
            return None
        result = self._read_cached(ref, current, start, bounds)
        return await result() if callable(result) else result

    def _read_cached(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds
    ) -> Page | ReadRejected | _PendingPage:
        status = read.classify_offset(self._view, ref, meta, start)
        return _reject_start(meta, status) or self._read_range(ref, meta, start, bounds, NO_INHERITED_RECORDS)

    def _read_range(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds, inherited: InheritedRecords
    ) -> Page | _PendingPage:
        """Return the page at ``start``, which is an append boundary or beyond the tail."""
        if start.position < (meta.tail if bounds.end is None else bounds.end):
            return self._get_page(ref, meta, start, bounds, inherited)
        page = self._make_page(ref, meta, start, [], bounds.end)
        page.at_start = bounds.at_start
        return page

    def watch(self, path: str) -> PathWatch:
        """Return a watch on the stream at ``path``."""
        return PathWatch(self.watches, path)

    def _appended_page(self, path: str, appended: AppendedRecords) -> Page | None:
        """Return the stream's new records as a page, or None if they are absent, trimmed or too large for one."""
        ref = self._view.find(path)
        records = appended.get(ref) if ref is not None else None
        meta = self._view.meta(ref) if ref is not None and records else None
        if ref is None or not records or meta is None or meta.deleted:
            return None
        position = records[0].start
        if position < meta.head or meta.tail - position > self._limits.max_read_bytes:
            return None
        if meta.inherited and _may_follow_inherited_cr(meta, position, records[0]):
            return None  # The readers fall back to ``read``, which can wait for the other shard.
        start = meta.offset_at(position)
        page = self._make_page(ref, meta, start, records)
        page.after_cr = records[0].body[:1] == b"\n" and self._follows_cr(ref, meta, start)
        return page

    def _get_page(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds, inherited: InheritedRecords
    ) -> Page | _PendingPage:
        """Return the page at ``start`` if it is small. Any other needs the page budget, even if it is cached."""
        key = _page_key(ref, meta, start, bounds)
        page = self._pages.get(key)
        if page is not None:
            size = page.size
            return page if size <= SMALL_PAGE_BYTES else self._defer_page(key, ref, meta, start, inherited, size)
        # Compacted records can be larger than the range that they cover.
        is_compacted = start.position < read.compacted_upto(self._view, ref, meta)
        size = bounds.max_bytes if is_compacted else min(bounds.max_bytes, meta.tail - start.position)
        if size <= SMALL_PAGE_BYTES or not meta.is_packed(start.position):
            try:
                # Discard a build that needs more than one slice, so that it holds nothing while it waits.
                size = max(size, next(self._build_page(ref, meta, start, bounds, inherited)) or 0)
            except StopIteration as stop:  # The common case.
                built: Page = stop.value
                self._pages.put(key, built)
                return built
        if bounds.limit is None and bounds.end is None and start.position + bounds.max_bytes < meta.tail:
            self.cold.prefetch(ref, meta, start.position)
        if any(start.position < stream.packed_upto for _, stream, _ in read.local_ancestors(self._view, ref, meta)):
            size += MAX_BLOCK_MEMORY_BYTES  # A paused build holds its block, even if the cache has evicted it.
        return self._defer_page(key, ref, meta, start, inherited, size)

    def _defer_page(
        self, key: PageKey, ref: StreamRef, meta: StreamMeta, start: Offset, inherited: InheritedRecords, size: int
    ) -> _PendingPage:
        """Return a function that waits for memory, and then takes the page from the cache or builds it in slices."""

        async def build() -> Page | None:
            is_valid = partial(is_stored_data_unchanged, self._view, ref, meta, start.position)
            page = await run_slices(self._build_page(ref, meta, start, key[-1], inherited), is_valid)
            if page is not None:
                self._pages.put(key, page)
            return page

        return partial(self.page_budget.load, key, size, partial(self._pages.get, key), build)

    def _build_page(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds, inherited: InheritedRecords
    ) -> Generator[int | None, None, Page]:
        """Build the page at ``start`` in slices. The generator returns the page.

        The first slice keeps at most ``SMALL_PAGE_BYTES`` and loads no chunked record. If the generator pauses before a
        record, it yields the size that the page will have with that record.
        """
        records: list[Record] = []
        append_count = size = 0
        counter = MessageCounter(bounds.limit, is_json=meta.is_json) if bounds.limit is not None else None
        source: Iterable[StoredRecord] = inherited.records
        if inherited.is_complete:
            local = read.records(self._view, ref, meta, max(start.position, meta.remote_upto), bounds.end)
            source = chain(source, local)
        for stored in limit_records(source, bounds.max_bytes):
            is_growing_large = size <= SMALL_PAGE_BYTES < size + stored.size
            size += stored.size
            count = len(records) + 1
            is_slice_full = count == FIRST_SLICE_RECORDS or count % SLICE_RECORDS == 0
            if is_growing_large or is_slice_full or type(stored) is ChunkedRecord:
                yield size
            record = stored.load()
            records.append(record)
            # A record above the page size is a single append that fills the page, so its count does not matter.
            if counter is not None and record.size <= bounds.max_bytes:
                records[-1] = yield from counter.take(record)
                if counter.remaining <= 0:
                    break
            append_count += len(record.boundaries) + 1
            if append_count >= MAX_PAGE_APPENDS:
                break
        page = self._make_page(ref, meta, start, records, bounds.end)
        page.after_cr = bool(records) and records[0].body[:1] == b"\n" and self._follows_cr(ref, meta, start)
        page.compacted_upto = read.compacted_upto(self._view, ref, meta)
        page.at_start = bounds.at_start
        return page

    def _make_page(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, records: list[Record], end: int | None = None
    ) -> Page:
        """Return the page of ``records``. It ends at byte ``end``, or else with its last record or at the tail."""
        if end is None:
            end = records[-1].end if records else meta.tail
        page = Page(
            stream_id=format_stream_id(ref, meta),
            content_type=meta.content_type,
            is_json=is_json(meta.content_type),
            start=start,
            next=meta.offset_at(end) if end > start.position else start,
            records=records,
            up_to_date=end == meta.tail,
            closed=meta.closed and end == meta.tail,
            ttl_s=meta.ttl_s,
            expires_at_ms=meta.expires_at_ms,
            encoded={},
            lag_bytes=meta.tail - end,
        )
        if records and page.is_json and self._policies.for_path(meta.path).injects_event_offsets:
            # Give the HTTP API what it needs to compute the offset of each JSON message (``http_api.event_offsets``).
            page.generation_starts = meta.generation_starts(start.position, end)
        return page

    def _follows_cr(self, ref: StreamRef, meta: StreamMeta, at: Offset) -> bool:
        """Return whether this is a text stream whose byte before ``at`` is a carriage return on this shard."""
        if at.position <= max(meta.head, meta.remote_upto) or not _is_text(meta):
            return False
        try:
            record = next(read.records(self._view, ref, meta, at.position - 1))
        except BlockMissing as miss:
            # Tailing must not depend on the bucket. The answer can be wrong only at a fork point inside the block. At
            # worst, SSE then sends two line breaks for one.
            return miss.extent.ends_with_cr and miss.extent.block.end == at.position
        return record.between(record.start, record.start + 1).load().body == b"\r"


def _reject_start(meta: StreamMeta, status: read.OffsetStatus) -> BadOffset | OffsetGone | None:
    """Return the rejection if a read cannot start at an offset with this status."""
    if status is read.OffsetStatus.INSIDE_APPEND:
        return BadOffset()
    return OffsetGone(meta.head_offset) if status is read.OffsetStatus.GONE else None


def _is_text(meta: StreamMeta) -> bool:
    return media_type(meta.content_type).startswith("text/")


def _may_follow_inherited_cr(meta: StreamMeta, position: int, first: Record) -> bool:
    """Return whether a text page at byte ``position`` starts with LF, and the byte before it is on another shard."""
    return meta.head < position <= meta.remote_upto and first.body[:1] == b"\n" and _is_text(meta)


def _page_key(ref: StreamRef, meta: StreamMeta, start: Offset, bounds: PageBounds) -> PageKey:
    return ref, meta.compacted_prefix_id, start.position, meta.tail, meta.closed, meta.ttl_s, meta.expires_at_ms, bounds


def _plan_search(view: StreamReader, path: str, at: ReadStart, bounds: PageBounds) -> Plan:
    """Plan a read whose start is not known yet. Most searches end within the last page."""
    if isinstance(at, Offset | BytePosition):
        return plan_data(view, path, at.position, bounds.max_bytes)
    if isinstance(at, Tail) and at.before is not None:
        return plan_data(view, path, max(0, at.before.position - SEARCH_PREFETCH_BYTES), SEARCH_PREFETCH_BYTES)
    if at is OffsetSentinel.START:
        return plan_data(view, path, 0, bounds.max_bytes)
    return plan_data(view, path, -SEARCH_PREFETCH_BYTES, SEARCH_PREFETCH_BYTES)
