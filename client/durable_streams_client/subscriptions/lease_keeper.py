"""The state of a claim in progress: its cursors, acknowledgements and heartbeats."""

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from dataclasses import replace

from durable_streams_client.errors import (
    BadRequestError,
    ClaimedError,
    DataLossError,
    DurableStreamError,
    OutcomeUnknownError,
    RetentionGoneError,
    StreamNotFoundError,
    SubscriptionNotFoundError,
    UnavailableError,
    WorkLostError,
)
from durable_streams_client.streams.keep_alive import KeepAlive
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.read_ahead import ReadAhead
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page, PendingStream, StreamAck, SubscriptionLeaseGrant

ACK_TIMEOUT_S = 2.0
"""The time limit of an acknowledgement with offsets, which needs the shards of all their streams."""
HEARTBEATS_PER_LEASE = 3
HEARTBEAT_RETRIES_PER_LEASE = 30
"""A failed heartbeat is retried early, because the next attempt may reach another node."""
UNREADABLE_BACKOFF_MS = 60_000
"""The backoff of a stream whose next append is lost, or is in a bucket that is unavailable."""

log = logging.getLogger(__name__)


class SubscriptionLeaseKeeper:
    """A claim in progress: tracks the processed offsets and sends heartbeats until it ends or is lost.

    Attributes:
        ref: The lease.
        remaining: By path, the streams that still have data to process.
        read_ahead: The buffered appends of those streams.
        lost: Set when another worker may hold the lease.
        retry_at_s: By subscription, path and offset, the loop time at which each of this lease's backoffs ends.
        is_stalled: Whether the event loop was blocked for long enough to lose the lease before the last heartbeat.
    """

    def __init__(self, session: Session, grant: SubscriptionLeaseGrant, unsent: dict[str, StreamAck]) -> None:
        """Start the heartbeats. ``unsent`` holds the unconfirmed acknowledgements by path, and outlives the lease."""
        self._session = session
        self.ref = grant.lease
        self._lease_s = grant.lease_s
        self._claimed: set[str] = set()
        self.remaining: dict[str, PendingStream] = {}
        self._keep_alives: dict[str, KeepAlive] = {}
        """By path, the TTL renewals of the streams in progress. An expiry would delete their unprocessed messages."""
        self.read_ahead = ReadAhead(session)
        self._unsent = unsent
        self._add_streams(grant.streams)
        self._renewed_s = loop_time()
        self.retry_at_s: dict[tuple[str, str, Offset], float] = {}
        self._are_offsets_postponed = self.is_stalled = False
        self._ack_lock = asyncio.Lock()
        self.lost = asyncio.Event()
        self._heartbeats = asyncio.create_task(self._send_heartbeats())

    def _add_streams(self, streams: Iterable[PendingStream]) -> None:
        for stream in streams:
            self._claimed.add(stream.path)
            self.remaining[stream.path] = stream
            if (ack := self._unsent.pop(stream.path, None)) and _rank(ack) >= _rank(stream):
                self.record(ack)

    async def refresh(self, worker: str, idempotency_key: str, busy: set[str]) -> bool:
        """Repeat the claim, which returns the same lease with the work that is pending now.

        Args:
            worker: The worker's name.
            idempotency_key: The key of the request that acquired the lease.
            busy: The paths of the streams that are being processed. Their cursors are left alone.

        Returns:
            Whether the other entries of ``remaining`` were replaced. They are then in the order of the new grant.

        Raises:
            ClaimedError: The server does not repeat claims, or another worker holds the lease.
            WorkLostError: The lease has expired.
        """
        for path in (self._unsent.keys() & self._claimed) - busy:
            await self.flush(path)
        if self._are_offsets_postponed:
            return False
        timeout_s = min(ACK_TIMEOUT_S, self._session.timeout())
        try:
            grant = await self._session.transport.subscriptions.claim(
                self.ref.subscription, worker, idempotency_key, timeout_s
            )
        except ClaimedError:
            raise
        except DurableStreamError:  # The work at hand continues. The heartbeats detect a lost lease.
            return False
        if (grant.lease.generation, grant.lease.wake_id) != (self.ref.generation, self.ref.wake_id):
            self.lost.set()
            raise WorkLostError("the worker's lease has expired")
        self.ref = grant.lease  # Its token expires later.
        self.retry_at_s = {key: at_s for key, at_s in self.retry_at_s.items() if at_s > loop_time()}
        self._claimed &= busy
        self.remaining = {path: stream for path, stream in self.remaining.items() if path in busy}
        self._add_streams(stream for stream in grant.streams if stream.path not in busy)
        for path in self._keep_alives.keys() - self.remaining.keys():
            self._drop_stream(path)
        return True

    def record(self, ack: StreamAck) -> None:
        """Move a stream's cursor. The next ``flush`` or ``finish`` stores it."""
        self._unsent[ack.path] = ack
        pending = self.remaining.get(ack.path)
        if pending is not None and ack.offset < pending.tail and not ack.retry_after_ms:
            self.remaining[ack.path] = replace(pending, offset=ack.offset, checkpoint=ack.checkpoint)
        else:
            self._drop_stream(ack.path)

    def _drop_stream(self, path: str) -> None:
        self.remaining.pop(path, None)
        self.read_ahead.drop(path)
        if keep_alive := self._keep_alives.pop(path, None):
            keep_alive.stop()

    async def read(self, path: str) -> Page | None:
        """Return a stream's next append. If there is none, remove the stream from ``remaining``."""
        try:
            page = await self._read_retained(path)
        except StreamNotFoundError, RetentionGoneError:  # The next claim has the new offset, if work remains.
            fields = {"subscription": self.ref.subscription, "stream": path}
            log.warning("unprocessed data was deleted; skipping it", extra={"fields": fields})
            page = None
        except (BadRequestError, DataLossError, UnavailableError) as error:
            if isinstance(error, UnavailableError) and not await self._is_shard_available(path):
                self._postpone_shard_of(path, error)
            else:
                self._back_off(path, error)
            return None
        if page is not None and page.bodies:
            if path not in self._keep_alives:
                self._keep_alives[path] = KeepAlive(Stream(self._session, path), page.ttl_s)
                self._keep_alives[path].start()
            return page
        self._drop_stream(path)
        return None

    async def _read_retained(self, path: str) -> Page | None:
        stream = Stream(self._session, path)
        offset = self.remaining[path].offset
        try:
            return await stream.read(offset, limit=1)
        except RetentionGoneError as error:
            fields = {"subscription": self.ref.subscription, "stream": path, "from": offset, "to": error.offset}
            log.warning("unprocessed data is no longer retained; skipping it", extra={"fields": fields})
            return await stream.read(error.offset, limit=1) if error.offset else None

    async def _is_shard_available(self, path: str) -> bool:
        """Return whether a stream's tail is readable, which never depends on the bucket."""
        try:
            await self._session.transport.read(path, NOW, 0, min(ACK_TIMEOUT_S, self._session.timeout()))
        except DurableStreamError:
            return False
        return True

    def _back_off(self, path: str, error: DurableStreamError) -> None:
        """Report a stream as failing and retry it later, without counting a failure against its message."""
        fields = {"subscription": self.ref.subscription, "stream": path, "error": str(error)}
        log.warning("cannot read stream; backing off", extra={"fields": fields})
        if (pending := self.remaining.get(path)) is not None:
            cause = f"{type(error).__name__}: cannot read the next message"
            # The server ignores a checkpoint with the checksum 0.
            checkpoint = replace(pending.checkpoint, checksum=pending.checkpoint.checksum or 1, error=cause)
            self.record(StreamAck(path, pending.offset, checkpoint, UNREADABLE_BACKOFF_MS))

    def _postpone_shard_of(self, path: str, error: UnavailableError) -> None:
        """Leave a shard's streams to a later claim. Retrying under this lease would hold up all other shards."""
        fields = {"subscription": self.ref.subscription, "stream": path, "error": str(error)}
        log.warning("stream is unavailable; leaving its data to a later claim", extra={"fields": fields})
        shard_of = self._session.transport.shard_of
        for other in [other for other in self.remaining if shard_of(other) == shard_of(path)]:
            self._drop_stream(other)

    async def flush(self, path: str) -> None:
        """Store all cursors, unless a concurrent call has stored that of ``path``. Raises WorkLostError."""
        async with self._ack_lock:
            if self.lost.is_set():
                raise WorkLostError("the worker's lease has expired")
            if path in self._unsent and not self._are_offsets_postponed:
                await self._store_cursors(done=False)

    async def finish(self) -> bool:
        """Store the cursors and end the lease. Return whether work is still pending."""
        has_pending = await self._store_cursors(done=True)
        # Other servers store no checkpoint. Keep the position within an append, so that the next claim continues there.
        for path, stream in self.remaining.items():
            if stream.checkpoint.processed:
                self._unsent.setdefault(path, StreamAck(path, stream.offset, stream.checkpoint))
        return has_pending

    async def release(self) -> None:
        """End the lease, and leave the cursors that are not stored to a later claim."""
        await self._send_ack([], done=True)

    def abandon(self) -> None:
        """End the lease in the background, because the caller is stuck."""

        async def finish() -> None:
            with contextlib.suppress(DurableStreamError):  # The lease then expires.
                await self.finish()

        self.lost.set()
        self.stop_heartbeats()
        self._heartbeats = asyncio.create_task(finish())

    def _collect_acks(self) -> list[StreamAck]:
        return [ack for path, ack in self._unsent.items() if path in self._claimed and not self._are_offsets_postponed]

    async def _store_cursors(self, *, done: bool) -> bool:
        if acks := self._collect_acks():
            limit_s = min(ACK_TIMEOUT_S, self._session.timeout())
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                return await self._send_ack(acks, done=done, timeout_s=limit_s)
            # A heartbeat needs only the subscription's shard. If the offsets fail again after it, another one is down.
            await self._send_ack([], done=False)
            try:
                return await self._send_ack(acks, done=done, timeout_s=limit_s)
            except (UnavailableError, OutcomeUnknownError) as error:
                self._postpone_offsets(error)
        return await self._send_ack([], done=done)

    def _postpone_offsets(self, error: DurableStreamError) -> None:
        """End this lease early, and leave its offsets to later claims, which omit the streams of a down shard."""
        fields = {"subscription": self.ref.subscription, "error": str(error)}
        log.warning("cannot acknowledge offsets; leaving them to a later claim", extra={"fields": fields})
        self._are_offsets_postponed = True
        self.remaining.clear()

    async def _send_ack(self, acks: list[StreamAck], *, done: bool, timeout_s: float | None = None) -> bool:
        sent_s = loop_time()
        timeout_s = self._session.timeout(timeout_s)
        result = await self._session.transport.subscriptions.ack(self.ref, acks, timeout_s, done=done)
        self._renewed_s = max(self._renewed_s, sent_s)
        for ack in acks:
            if self._unsent.get(ack.path) is ack:
                del self._unsent[ack.path]
            if ack.checkpoint.running:
                self.read_ahead.record_start(ack.path, is_confirmed=result.is_confirmed)
        return result.has_pending

    async def _send_heartbeats(self) -> None:
        wait_s = interval_s = self._lease_s / HEARTBEATS_PER_LEASE
        while True:
            due_s = loop_time() + wait_s
            await asyncio.sleep(wait_s)
            self.is_stalled = loop_time() - due_s > interval_s
            has_responded = await self._heartbeat(self._find_heartbeat_timeout_s())
            wait_s = interval_s if has_responded else self._lease_s / HEARTBEAT_RETRIES_PER_LEASE

    def _find_heartbeat_timeout_s(self) -> float:
        """Return a timeout that ends with the lease. The handlers must stop before another worker starts them."""
        interval_s = self._lease_s / HEARTBEATS_PER_LEASE
        remaining_s = self._renewed_s + self._lease_s - loop_time()
        return remaining_s if 0 < remaining_s < interval_s else interval_s

    async def _heartbeat(self, timeout_s: float) -> bool:
        """Send one heartbeat, and return whether the server responded."""
        try:
            await self._send_ack([], done=False, timeout_s=timeout_s)
        except WorkLostError, SubscriptionNotFoundError:
            self.lost.set()
            self.stop_heartbeats()
        except DurableStreamError as error:
            log.warning(
                "lease heartbeat failed: %s",
                error,
                extra={"fields": {"subscription": self.ref.subscription}},
            )
            retry_at_s = loop_time() + self._lease_s / HEARTBEAT_RETRIES_PER_LEASE
            if retry_at_s >= self._renewed_s + self._lease_s:
                self.lost.set()  # The lease expires before a retry, even though no server could confirm it.
                self.stop_heartbeats()
            return False
        return True

    def stop_heartbeats(self) -> None:
        """Stop renewing the lease and the TTLs of the streams."""
        self._heartbeats.cancel()
        for keep_alive in self._keep_alives.values():
            keep_alive.stop()


def _rank(cursor: StreamAck | PendingStream) -> tuple[Offset, int, int]:
    """Return a key that is greater for a later cursor. Offsets sort lexicographically (PROTOCOL 8)."""
    return cursor.offset, cursor.checkpoint.processed, cursor.checkpoint.failures
