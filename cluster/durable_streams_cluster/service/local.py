"""The stream service on the local replica.

Every operation applies expiry first. Reads use the committed state, and writes are proposed through the driver.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.api.interface import BadOffset, Described, From, OffsetGone, Page, ReadRejected
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.common.errors import StorageError, Unavailable
from durable_streams_cluster.common.limits import MIB, RESERVED, Limits
from durable_streams_cluster.config.prefix_policies import Policies, Policy
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.expiry import Found, Lifetimes
from durable_streams_cluster.service.forks import Forking
from durable_streams_cluster.service.page_cache import PageCache, PageKey
from durable_streams_cluster.service.quotas import Quotas
from durable_streams_cluster.service.retention import COMMAND_BYTES, Retention
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, media_type
from durable_streams_cluster.streams.offsets import MAX_PART, Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.streams.view import Record, fitting

BEHIND_RESERVED = f"{RESERVED}\U0010ffff"
"""A path that sorts after all internal streams. A listing resumes here to skip them."""

PAGE_CACHE_BYTES = 16 * MIB

LIST_SLICE = 100
"""Number of streams that a listing examines before it yields to the event loop."""

SLICE_RECORDS = 250
"""Records read between yields to the event loop while a page is built; about two milliseconds of work."""

FIRST_RECORDS = 64
"""Records read before the first yield. This bounds the memory of a page that waits for a builder slot."""

MAKERS = 2
"""Maximum pages built incrementally at once. Each adds one slice of work to every event loop iteration."""

AppendValidator = Callable[[Create | Append, Policy], None]
"""A check of a write against its stream's prefix policy. It raises ``BadRequest`` to reject the write.

Validators run only for writes with a body, and only if the node has prefix policies.
"""


class LocalStreams:
    """The ``StreamService`` of a node that holds a replica."""

    def __init__(
        self,
        group: GroupHandle,
        limits: Limits,
        *,
        policies: Policies,
        guard: Guard | None,
        validators: Sequence[AppendValidator],
    ) -> None:
        """Create the service. ``guard`` supplies per-owner quotas; it is None if authentication is disabled."""
        self._group = group
        self._limits = limits
        self._policies = policies
        self.retention = Retention(group, policies)
        self.lifetimes = Lifetimes(group, policies)
        self._validators = validators
        self._forking = Forking(group, self.lifetimes, limits.proposal_timeout_s)
        self._view = self._group.view
        self._quotas = Quotas(self._view, guard) if guard is not None else None
        self._pages = PageCache(PAGE_CACHE_BYTES)
        self._making: dict[PageKey, asyncio.Future[Page]] = {}
        self._makers = asyncio.Semaphore(MAKERS)

    # ------------------------------------------------------------------------------------------------------- writes

    def create(self, command: Create) -> Answer:
        """Create a stream, or confirm that it exists with the same configuration."""
        return self._begin(command)

    def append(self, command: Append) -> Answer:
        """Append to a stream, close it, or both."""
        outcome = self._begin(command)
        if self.retention.applies:
            outcome.then(lambda _: self.retention.grew(command.path))
        return outcome

    def _begin(self, command: Create | Append | Delete) -> Answer:
        """Propose a write or queue it after a pending fork. Raise ``BadRequest`` if a prefix policy rejects it."""
        if type(command) is Create or self._forking.waiting:
            try:
                waits = self._forking.begin(command, _held(command), self._propose)
            except StorageError as error:
                raise self._failed(error) from error
            if waits is not None:
                return waits
        return self._propose(command)

    def _propose(self, command: Create | Append | Delete) -> Answer:
        size = _held(command)
        if isinstance(command, Delete):
            return self._group.propose(command, size)
        if command.body and self._policies:
            policy = self._policies.of(command.path)
            for validate in self._validators:
                validate(command, policy)
        if self._quotas is None:
            return self._group.propose(command, size)
        try:
            return self._quotas.propose(command, lambda: self._group.propose(command, size))
        except StorageError as error:
            raise self._failed(error) from error

    def delete(self, command: Delete) -> Answer:
        """Delete a stream."""
        ref = self._view.find(command.path)
        outcome = self._begin(command)
        if ref is not None:
            outcome.then(lambda told: None if isinstance(told, Exception) else self.lifetimes.forget(ref))
        return outcome

    # -------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str) -> Described | NotFound | SoftDeleted:
        """Return a stream's metadata without renewing its TTL."""
        try:
            found = await self.lifetimes.living(path)
        except StorageError as error:
            raise self._failed(error) from error
        return _described(found[1]) if isinstance(found, tuple) else found

    async def list_streams(self, prefix: str, after: str, limit: int) -> list[Described]:
        """Return up to ``limit`` streams whose paths start with ``prefix`` and sort after ``after``."""
        try:
            return await self._list(prefix, after, limit)
        except StorageError as error:
            raise self._failed(error) from error

    async def _fresh(self) -> None:
        if self._group.is_sole_voter:
            self.lifetimes.check_leads()
        else:
            await self._group.read_barrier()

    async def _list(self, prefix: str, after: str, limit: int) -> list[Described]:
        await self._fresh()
        found: list[Described] = []
        while len(found) < limit:
            paths = self._view.paths(prefix, after, min(limit - len(found), LIST_SLICE))
            for path in paths:
                if path.startswith(RESERVED) and not prefix.startswith(RESERVED):
                    paths = [BEHIND_RESERVED]
                    break
                ref = self._view.find(path)
                meta = self._view.meta(ref) if ref is not None else None
                if ref is None or meta is None or meta.deleted:
                    continue
                # Only the leader knows of recent TTL renewals. Other nodes list a stream until its expiry is applied.
                if not (self._group.is_leader and self.lifetimes.is_due(ref, meta)):
                    found.append(_described(meta))
            if not paths:
                break
            after = paths[-1]
            await asyncio.sleep(0)
        return found

    async def read(
        self, path: str, at: Offset | From, max_bytes: int | None = None, *, fresh: bool = True
    ) -> Page | ReadRejected:
        """Read up to one page of complete appends, starting at ``at``."""
        if self._group.has_failed:
            raise Unavailable("this node has failed and is stopping")
        try:
            found = await self.lifetimes.living(path, renews=True) if fresh else self.lifetimes.here(path)
            page = self._here(found, at, min(max_bytes or MAX_PART, self._limits.max_read_bytes))
            return await asyncio.shield(page) if isinstance(page, asyncio.Future) else page
        except StorageError as error:
            raise self._failed(error) from error

    def read_now(self, path: str, at: Offset | From, max_bytes: int | None = None) -> Page | ReadRejected | None:
        """Return the result of a linearizable ``read`` if it is available without waiting, otherwise None."""
        try:
            found = self.lifetimes.living_now(path)
            if found is None:
                return None
            page = self._here(found, at, min(max_bytes or MAX_PART, self._limits.max_read_bytes))
        except StorageError as error:
            raise self._failed(error) from error
        return None if isinstance(page, asyncio.Future) else page

    def _failed(self, error: StorageError) -> Unavailable:
        """Stop the node and return the error for the client. A failed read is as fatal as a failed write."""
        self._group.fail(error)
        return Unavailable("this node has failed and is stopping")

    def _here(self, found: Found, at: Offset | From, max_bytes: int) -> "Page | ReadRejected | asyncio.Future[Page]":
        """Read from the local state. Return a future if the page is too large to build without yielding."""
        if not isinstance(found, tuple):
            return found
        ref, meta = found
        if at is From.NOW:
            return _empty(ref, meta, meta.tail_offset)
        start = meta.head_offset if at is From.START else at
        assert isinstance(start, Offset)
        place = read.locate(self._view, ref, meta, start)
        if place is read.Place.INSIDE:
            return BadOffset()
        if place is read.Place.GONE:
            return OffsetGone(meta.head_offset)
        if place is read.Place.BEYOND_TAIL or start.position == meta.tail:
            return _empty(ref, meta, start)
        return self._page(ref, meta, start, max_bytes)

    def watch(self, path: str) -> PathWatch:
        """Return a watch on the stream at ``path``."""
        return PathWatch(self._group.notifier, path)

    def _page(self, ref: StreamRef, meta: StreamMeta, start: Offset, max_bytes: int) -> "Page | asyncio.Future[Page]":
        """Return the page at ``start`` from the cache or build it. Concurrent readers share one build."""
        key = (ref, meta.base_number, start.position, meta.tail, meta.closed, max_bytes)
        page = self._pages.get(key)
        if page is not None:
            return page
        making = self._making.get(key)
        if making is None:
            slices = self._make_page(ref, meta, start, max_bytes)
            try:
                next(slices)
            except StopIteration as made:  # The common case: the page fits into the first slice.
                fresh: Page = made.value
                self._pages.put(key, fresh)
                return fresh
            making = self._making[key] = asyncio.ensure_future(self._go_on_making(key, slices))
            making.add_done_callback(_seen)
        return making

    async def _go_on_making(self, key: PageKey, slices: Generator[None, None, Page]) -> Page:
        try:
            async with self._makers:
                while True:
                    await asyncio.sleep(0)
                    next(slices)
        except StopIteration as made:
            page: Page = made.value
            self._pages.put(key, page)
            return page
        finally:
            del self._making[key]

    def _make_page(
        self, ref: StreamRef, meta: StreamMeta, start: Offset, max_bytes: int
    ) -> Generator[None, None, Page]:
        records: list[Record] = []
        end = start.position
        after_cr = False
        compacted = read.compacted(self._view, ref, meta)  # Query the view before the first yield.
        for record in fitting(read.records(self._view, ref, meta, start.position), max_bytes):
            # Also before the first yield: the stream may be deleted afterwards.
            if not records and record.body[:1] == b"\n":
                after_cr = self._follows_cr(ref, meta, start)
            records.append(record)
            end = record.end
            if len(records) == FIRST_RECORDS or len(records) % SLICE_RECORDS == 0:
                yield
        page = _empty(ref, meta, start)
        page.records = records
        page.next = meta.offset_at(end)
        page.up_to_date = end == meta.tail
        page.closed = meta.closed and page.up_to_date
        page.behind = meta.tail - end
        page.after_cr = after_cr
        page.compacted = compacted
        if page.is_json and self._policies.of(meta.path).event_offsets != 0:
            page.eras = meta.eras_within(start.position, end)
        return page

    def _follows_cr(self, ref: StreamRef, meta: StreamMeta, at: Offset) -> bool:
        """Return whether this is a text stream whose byte before ``at`` is a carriage return."""
        if at.position <= meta.head or not media_type(meta.content_type).startswith("text/"):
            return False
        return next(read.records(self._view, ref, meta, at.position - 1)).body[:1] == b"\r"


def _held(command: Create | Append | Delete) -> int:
    """Return the memory that a command holds, in bytes."""
    return COMMAND_BYTES + (0 if isinstance(command, Delete) else len(command.body))


def _seen(made: asyncio.Future[Page]) -> None:
    """Mark the build's exception as retrieved, because a build started by ``read_now`` may never be awaited."""
    if not made.cancelled():
        made.exception()


def _described(meta: StreamMeta) -> Described:
    return Described(
        path=meta.path,
        content_type=meta.content_type,
        first_offset=meta.head_offset,
        next_offset=meta.tail_offset,
        closed=meta.closed,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
    )


def _empty(ref: StreamRef, meta: StreamMeta, at: Offset) -> Page:
    return Page(
        stream=f"{ref.slot:x}-{ref.id:x}",
        content_type=meta.content_type,
        is_json=meta.is_json,
        start=at,
        next=at,
        records=[],
        up_to_date=True,
        closed=meta.closed,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
        encoded={},
    )
