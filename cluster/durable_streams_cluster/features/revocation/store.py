"""Replication of the revocation list through an internal stream on shard 0.

Each message is ``[key, cutoff]``. Every process polls the stream with linearizable reads, because a quiet live read
would not prove that its copy is current.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import batched

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadStart, StreamService
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.auth.revocation_list import ALL_SUBJECTS, RevocationList, revocation_key
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Overloaded, ShuttingDown, Unavailable
from durable_streams_cluster.common.formats import decode_json, encode_json
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import Append, Create, Trim
from durable_streams_cluster.streams.outcomes import Appended, NotFound
from durable_streams_proto.slots import REVOCATION_STREAM

POLL_INTERVAL_S = 0.5
POLL_TIMEOUT_S = 3.0
"""Time limit of one poll, so that it does not wait for a dead node. The next poll continues from its offset."""
MAX_STALENESS_S = 15.0
"""Time without a successful poll after which a process rejects revocable tokens. It outlasts an election."""
MAX_SUBJECTS = 100_000
MIN_EVICTION_AGE_S = 24 * 3600
"""Age below which an entry is not evicted, because eviction revokes the older tokens of all subjects."""
MAX_ENTRY_BYTES = 56
ENTRIES_PER_APPEND = 1000
PAGE_BYTES = 64 * KIB
JSON = "application/json"

Entry = tuple[str, float]

log = logging.getLogger(__name__)


class RevocationStore:
    """The reader and writer of the stream. It copies the stream's entries into ``revoked``."""

    def __init__(self, streams: StreamService, revoked: RevocationList, clock: Clock) -> None:
        self._streams = streams
        self._revoked = revoked
        self._clock = clock
        self._offset: ReadStart = OffsetSentinel.START
        self._staleness_timer: asyncio.TimerHandle | None = None

    def measure(self) -> Usage:
        """Return the number of revoked subjects and its limit."""
        return Usage(len(self._revoked.cutoffs), MAX_SUBJECTS)

    async def revoke(self, subject: str, cutoff_s: float) -> None:
        """Durably revoke a subject's tokens that were issued before a Unix time.

        Raises:
            ClusterError: The list is full (``Overloaded``), a split is in progress, or the write failed.
        """
        await self._catch_up()
        key = revocation_key(subject)
        if key not in self._revoked.cutoffs and len(self._revoked.cutoffs) >= MAX_SUBJECTS:
            await self._evict_oldest(self._clock.wall_ms() / 1000)
        await self._append([(key, cutoff_s)])

    async def poll(self, is_needed: Callable[[], bool]) -> None:
        """Keep the list current whenever ``is_needed`` returns true, until cancelled."""
        while True:
            if is_needed():
                # These errors are normal during an election. The timer reports them if they persist.
                with suppress(TimeoutError, Unavailable, Overloaded, ShuttingDown):
                    async with asyncio.timeout(POLL_TIMEOUT_S):
                        await self._catch_up()
                    self._mark_current()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def aclose(self) -> None:
        """Cancel the timer, because the event loop of an embedded node outlives it."""
        if self._staleness_timer is not None:
            self._staleness_timer.cancel()

    async def compact(self, group: GroupHandle) -> None:
        """If most of the stream is obsolete, append the whole list and trim what precedes it. Runs on leaders."""
        stream = group.view.find_live(REVOCATION_STREAM)
        if stream is None:
            return
        ref, meta = stream
        head = meta.head
        tail = meta.tail
        await self._catch_up()
        if tail - head > PAGE_BYTES + 2 * MAX_ENTRY_BYTES * len(self._revoked.cutoffs):
            entries = list(self._revoked.cutoffs.items())
            for batch in batched(entries, ENTRIES_PER_APPEND, strict=False):
                await self._append(batch)
            await group.propose(Trim(REVOCATION_STREAM, ref.id, tail))

    async def _evict_oldest(self, now_s: float) -> None:
        """Replace the oldest tenth of the entries with one cutoff for all subjects, so that no token is valid again."""
        cutoff_s = sorted(self._revoked.cutoffs.values())[MAX_SUBJECTS // 10]
        if (wait_s := cutoff_s + MIN_EVICTION_AGE_S - now_s) > 0:
            message = f"the revocation list is full ({MAX_SUBJECTS} subjects); retry later, or rotate the signing key"
            raise Overloaded(Limit.REVOKED_SUBJECTS, message, int(wait_s) + 1)
        await self._append([(ALL_SUBJECTS, cutoff_s)])
        log.warning("revocation list is full; revoked all old tokens", extra={"fields": {"issued_before": cutoff_s}})

    async def _append(self, entries: Sequence[Entry]) -> None:
        if self._offset is OffsetSentinel.START:
            await self._streams.submit(Create(REVOCATION_STREAM, JSON, None, None, False, b"", None))
        body = b",".join(map(encode_json, entries))
        outcome = await self._streams.submit(Append(REVOCATION_STREAM, JSON, body, False, None, None))
        if not isinstance(outcome, Appended):
            raise Unavailable(f"failed to append to the revocation list: {outcome}")
        for entry in entries:
            self._revoked.add(*entry)

    async def _catch_up(self) -> None:
        """Read the stream to its tail. Concurrent calls are safe, because adding an entry is idempotent."""
        while True:
            page = await self._streams.read(REVOCATION_STREAM, self._offset, PAGE_BYTES)
            release_page()  # The page is decoded at once, and the task may run for long.
            if isinstance(page, Page):
                for entry in decode_json(page.content, list[Entry], "the revocation list"):
                    self._revoked.add(*entry)
                self._offset = page.next
                if page.up_to_date:
                    return
            else:
                self._offset = OffsetSentinel.START  # The stream was trimmed or restored, or does not exist yet.
                if isinstance(page, NotFound):
                    return
            await asyncio.sleep(0)

    def _mark_current(self) -> None:
        self._revoked.mark_current()
        if self._staleness_timer is not None:
            self._staleness_timer.cancel()
        self._staleness_timer = asyncio.get_running_loop().call_later(MAX_STALENESS_S, self._mark_outdated)

    def _mark_outdated(self) -> None:
        log.warning("revocation list is outdated; rejecting tokens that have a subject")
        self._revoked.mark_outdated()
