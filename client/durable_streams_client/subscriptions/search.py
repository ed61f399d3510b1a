"""The search for subscriptions that have work, through their wake stream."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from random import SystemRandom

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError, RetentionGoneError, StreamClosedError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.candidates import Candidates
from durable_streams_client.subscriptions.worker_claim import is_outage
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page

RECHECK_INTERVAL_S = 30.0
"""The interval at which an idle worker asks its only subscription. No event announces a suspension or a deletion."""
RESTART_DELAY_S = 1.0
"""The time that a deleted wake stream has to be created again."""
LISTING_TIMEOUT_S = 2.0
LISTING_PAUSE_FACTOR = 4
"""The pause after a lookup of owners, as a multiple of its duration. It bounds the share of time that lookups take."""

log = logging.getLogger(__name__)


class WakeSearch:
    """The source of a worker's candidates: one subscription, or else all those of a wake stream."""

    def __init__(self, session: Session, wake_stream: str, subscription: str, candidates: Candidates) -> None:
        self._session = session
        self._wake_stream = wake_stream
        self._subscription = subscription
        self._candidates = candidates
        self._list_at_s = 0.0

    async def run(self, on_listed: Callable[[], None]) -> None:
        """Add candidates until cancelled. ``on_listed`` is called once the existing work has been added."""
        backoff = Backoff(SystemRandom().random)
        while True:
            try:
                if self._subscription:
                    await self._read_subscription()
                # Read the tail first, so that no event between the listing and the wait is missed.
                tail = (await Stream(self._session, self._wake_stream).read(NOW)).next_offset
                await self._add_existing()
                on_listed()
                backoff.reset()
                with contextlib.suppress(RetentionGoneError, StreamNotFoundError):
                    await self._follow(tail)
                await asyncio.sleep(RESTART_DELAY_S)
            except DurableStreamError as error:
                if not is_outage(error):
                    raise
                log.warning("worker request failed (retrying): %s", error)
                await asyncio.sleep(backoff.next_delay_s())

    async def _read_subscription(self) -> None:
        subscriptions = self._session.transport.subscriptions
        info = await subscriptions.get(self._subscription, self._session.timeout(), is_brief=True)
        if info.wake_stream is None:
            raise ValueError(f"cannot claim work from {self._subscription!r}: it is a webhook subscription")
        self._wake_stream = self._wake_stream or info.wake_stream
        self._subscription = info.id  # Events and dead letters have the full ID, which a tenant may abbreviate.

    async def _add_existing(self) -> None:
        """Find work without a wake event. The event may have gone to a worker that crashed."""
        if self._subscription:
            self._candidates.add(self._subscription)
            return
        listing = await self._session.transport.subscriptions.list_all(self._session.timeout(), is_brief=True)
        self._candidates.update_owners(listing)
        for info in listing:
            if info.wake_stream == self._wake_stream and info.pending:
                self._candidates.add(info.id)

    async def _follow(self, offset: Offset) -> None:
        rechecks = asyncio.create_task(self._recheck())
        try:
            async with contextlib.aclosing(Stream(self._session, self._wake_stream).consume(offset)) as pages:
                async for page in pages:
                    await self._add_announced(page)
        finally:
            rechecks.cancel()
        raise StreamClosedError(f"the wake stream {self._wake_stream!r} is closed")

    async def _recheck(self) -> None:
        while self._subscription:
            await asyncio.sleep(RECHECK_INTERVAL_S)
            self._candidates.add(self._subscription)

    async def _add_announced(self, page: Page) -> None:
        try:
            events = page.json()
        except ValueError, RecursionError:  # Any user of the wake stream can append to it.
            await self._add_existing()
            return
        ids = (event.get("subscription_id") for event in events if isinstance(event, dict))
        names = [name for name in ids if isinstance(name, str) and self._subscription in ("", name)]
        for name in names:
            self._candidates.add(name)
        if not self._subscription and not all(name in self._candidates.owners for name in names):
            await self._look_up_owners()

    async def _look_up_owners(self) -> None:
        started_s = loop_time()
        if started_s < self._list_at_s:
            return
        timeout_s = min(LISTING_TIMEOUT_S, self._session.timeout())
        with contextlib.suppress(DurableStreamError):  # The work continues.
            listing = await self._session.transport.subscriptions.list_all(timeout_s, is_brief=True)
            self._candidates.update_owners(listing)
        self._list_at_s = loop_time() + LISTING_PAUSE_FACTOR * (loop_time() - started_s)
