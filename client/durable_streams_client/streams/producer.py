"""The idempotent producer: appends records exactly once and in order (PROTOCOL 5.2.1).

``Accumulator`` collects records into a batch. ``Producer`` numbers the batches and sends them.

Like Nagle's algorithm in TCP, the producer pipelines only full batches. A partial batch waits until no batch is in
flight, and then for a slot in the client's ``SendWindow``. An idle producer thus sends at once, and a slower cluster
gets fewer, larger appends instead of a longer queue.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from types import TracebackType
from typing import Any, Self

from durable_streams_client._internal.encoding import encode, encode_record
from durable_streams_client._internal.retry import MAX_RESTARTS, to_unknown_outcome
from durable_streams_client.errors import (
    ClientClosedError,
    DurableStreamError,
    OutcomeUnknownError,
    ProducerFencedError,
    SequenceGapError,
)
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.streams.lease import LeaseKeeper, StreamLease
from durable_streams_client.streams.record_sink import RecordSink
from durable_streams_client.streams.unflushed import RecordFuture, UnflushedRecords
from durable_streams_client.transport.send_window import SendWindow
from durable_streams_client.transport.session import Session
from durable_streams_client.types import AppendRequest, AppendResult, LeaseHolder, ProducerBatch, WriterLease, is_json

BUFFERED_RECORD_OVERHEAD_BYTES = 128
"""The bookkeeping bytes charged for each unacknowledged record, in addition to its size."""

Acknowledgement = asyncio.Future[AppendResult]
"""A future that resolves to the result of a record's batch once the batch is committed."""


@dataclass(frozen=True, slots=True)
class ProducerConfig:
    """The batching, buffering and timeout settings of a producer."""

    batch_bytes: int = 256 * 1024
    """The maximum size of a batch, unless a single record is larger. Each batch is one append."""
    batch_records: int = 5_000
    """The maximum number of records in a batch."""
    linger_s: float = 0.0
    """The maximum time in seconds that a record waits for its batch to fill.

    The producers of one client that have the same value flush together, once per interval, which costs the client and
    the cluster much less than separate appends. With 0, records still accumulate while an earlier batch is in flight.
    """
    max_in_flight: int = 8
    """The maximum number of batches that are sent but not yet acknowledged.

    Only a batch that is full or flushed is sent while another one is in flight.
    """
    buffered_bytes: int = 8 * 1024 * 1024
    """The maximum size of all unacknowledged records, plus 128 bytes each. ``append`` waits when it is reached."""
    delivery_timeout_s: float = 120.0
    """The time in seconds after which an unacknowledged batch fails, and with it the producer."""
    max_heartbeat_interval_s: float = math.inf
    """The longest time in seconds between two renewals of the writer lease, if a third of its duration is longer.

    A heartbeat is how an idle producer learns that it was fenced, or that its stream was closed or deleted.
    """

    def __post_init__(self) -> None:
        """Raise ValueError if a setting is out of range."""
        for name, value in asdict(self).items():
            if name != "linger_s" and value <= 0:
                raise ValueError(f"{name} must be positive, got {value}")
        if not 0 <= self.linger_s < math.inf:
            raise ValueError(f"linger_s must be finite and not negative, got {self.linger_s}")


class Accumulator:
    """The records of the next batch, in order. It performs no I/O."""

    def __init__(self, config: ProducerConfig) -> None:
        self._max_bytes = config.batch_bytes
        self._max_records = config.batch_records
        self._records: list[bytes] = []
        self._bytes = 0

    def fits(self, size: int) -> bool:
        """Return whether a record of ``size`` bytes fits. Any record fits into an empty batch."""
        records = self._records
        within = self._bytes + size < self._max_bytes and len(records) < self._max_records
        return within or not records

    def add(self, record: bytes) -> bool:
        """Add a record that fits, and return whether the batch has reached a limit."""
        self._records.append(record)
        self._bytes += len(record) + 1
        return self._bytes >= self._max_bytes or len(self._records) >= self._max_records

    def replace_last(self, record: bytes) -> int | None:
        """Replace the last record and return the growth in bytes, or return None if the batch would reach its limit."""
        growth = len(record) - len(self._records[-1])
        if self._bytes + growth >= self._max_bytes:
            return None
        self._records[-1] = record
        self._bytes += growth
        return growth

    def drain(self) -> list[bytes]:
        """Remove and return all records."""
        records = self._records
        self._records = []
        self._bytes = 0
        return records


@dataclass(slots=True, eq=False)
class _Batch:
    """A batch of records that is sent as one append. It keeps its sequence number across retries."""

    seq: int
    body: bytes
    acks: list[RecordFuture]
    buffered_bytes: int
    closes_stream: bool = False
    releases_lease: bool = False
    """Like ``closes_stream``, an effect of the producer's last batch, which may be empty."""
    sent_at_s: float = 0.0
    """The event loop time at which the batch was last sent. Set only if the producer has a lease."""
    is_sent: bool = False
    """Whether the batch has been sent in the current epoch."""
    needs_resend: bool = False
    """Whether the batch was rejected for a sequence gap, or its request was cancelled."""
    maybe_applied: bool = False
    """Whether an attempt before that resend has an unknown outcome."""
    cancellations: int = 0
    """The number of times that other code has cancelled the batch's request."""


class Producer:
    """An idempotent, batching writer for one stream. Created by ``Stream.producer``.

    ::

        async with stream.producer() as producer:
            for record in records:
                await producer.append(record)  # Waits only for buffer space.

    Leaving the block normally flushes all records. Leaving it with an exception drops the records not yet sent.

    Records of a non-JSON stream are concatenated, so include a delimiter such as a newline. After a permanent failure,
    every unacknowledged record and every later call fails.

    A producer with a writer lease renews it in the background until the producer is closed, aborted or fails. Always
    end it in one of these ways, or the lease lasts as long as the client.

    Only one batch is in flight until the first is acknowledged, which proves that no earlier run used this ID and
    epoch. Otherwise, if an earlier run had stored batches 0 to 3, the server would discard the first four new batches
    as duplicates and accept the fifth.
    """

    def __init__(
        self,
        session: Session,
        stream: StreamHandle,
        producer_id: str,
        epoch: int,
        *,
        is_new_id: bool,
        auto_claim: bool,
        config: ProducerConfig,
        lease: WriterLease | StreamLease | None,
        expected_stream_id: str | None = None,
    ) -> None:
        """Initialize the producer.

        ``is_new_id`` means that the ID was just generated and has never been used. ``lease`` is the producer lease to
        acquire, or the stream lease to renew. A stream with an ID other than ``expected_stream_id`` counts as missing.
        """
        if not 0 <= epoch < 2**53:
            raise ValueError(f"epoch must be from 0 to 2**53 - 1, got {epoch}")
        self._session = session
        self._stream = stream
        self.id: str = producer_id
        """The producer ID, under which the stream deduplicates batches."""
        self.epoch: int = epoch
        """The current epoch. With ``auto_claim``, it may increase until the first batch is committed."""
        self._is_new_id = is_new_id
        self._auto_claim = auto_claim
        self._config = config
        self._expected_stream_id = expected_stream_id
        self._accumulator = Accumulator(config)
        self._acks: list[RecordFuture] = []
        """The futures of the records in the accumulator."""
        self._unacknowledged: deque[_Batch] = deque()
        """Batches in sequence order. Unsent batches are last."""
        self._unflushed = UnflushedRecords(session, stream.path, self.flush)
        self._in_flight = 0
        self._has_gap = False
        """Whether the server is missing a batch. It rejects all later batches until that one is committed."""
        self._seq = 0
        self._buffered_bytes = 0
        self._has_committed = False
        self._flush_timer = session.flush_timer(config.linger_s)
        self._is_lingering = False
        """Whether the accumulated records are waiting for the flush timer."""
        self._window: SendWindow | None = None
        """The window of the latest slot request. It changes when the client learns a new shard count."""
        self._has_requested_slot = False
        self._changed = asyncio.Event()
        self._failure: DurableStreamError | None = None
        self._closed = False
        self._before_close: Callable[[], None] = lambda: None
        """Called just before the producer starts to reject records. The blocking API then adds its queued ones."""
        self._closes_stream = False
        self._last_ack: RecordFuture | None = None
        """The future of the batch that closes the stream or releases the lease."""
        self._stopped = asyncio.Event()
        """Set when the producer has failed, or is closed and has nothing left to send."""
        self._lease: LeaseKeeper | None = None
        if lease is not None:
            self._lease = LeaseKeeper(
                session,
                stream,
                self._on_lease_acquired,
                self._on_lease_rejected,
                expected_stream_id=expected_stream_id,
                max_interval_s=config.max_heartbeat_interval_s,
            )
            if isinstance(lease, StreamLease):
                self._lease.keep(lease)
            else:
                holder = LeaseHolder(producer_id, epoch)
                self._lease.acquire(holder, lease, config.delivery_timeout_s, auto_claim=auto_claim)

    async def append(self, record: Any) -> Acknowledgement:
        """Add a record to the current batch. Waits for buffer space, but not for the commit.

        Args:
            record: For a JSON stream, a JSON-serializable value or the ``bytes`` of one JSON value, stored as one
                message. For other streams, ``bytes``, or a ``str``, which is encoded as UTF-8.

        Returns:
            A future for the result of the record's batch. It may be ignored, because ``flush`` raises any failure.

        Raises:
            TypeError, ValueError: The record is empty or does not suit the stream's content type.
            ClientClosedError: The producer is closed.
            DurableStreamError: An earlier batch failed (see ``flush``), or the content type could not be fetched.
        """
        data = encode_record(record, self._stream.content_type or await self._stream.get_content_type())
        cost = len(data) + BUFFERED_RECORD_OVERHEAD_BYTES
        if self._buffered_bytes + cost > self._config.buffered_bytes:
            await self._wait_for_buffer(cost)
        self._check_open()
        ack = self._add_record(data)
        self._raise_if_failed()
        return ack

    def replace_last(self, ack: Acknowledgement, record: Any) -> bool:
        """Replace the last record while it is still waiting for its batch, for example to merge two text deltas.

        Args:
            ack: The future that ``append`` returned for the record to replace. It then stands for the new record.
            record: The new record, as for ``append``.

        Returns:
            Whether the record was replaced. If not, nothing has changed: the old record is no longer the last one, its
            batch is complete, or the new record does not fit into the batch or the buffer.

        Raises:
            TypeError, ValueError: The record is empty or does not suit the stream's content type.
        """
        if not self._acks or self._acks[-1] is not ack:
            return False
        data = encode_record(record, self._stream.content_type or "")
        if self._buffered_bytes + len(data) > self._config.buffered_bytes:
            return False
        growth = self._accumulator.replace_last(data)
        self._buffered_bytes += growth or 0
        return growth is not None

    def end_linger(self) -> None:
        """Send the records appended so far as if ``linger_s`` had passed. Unlike ``flush``, this does not wait."""
        self._cancel_linger()
        self._request_slot()

    async def append_batch(self, data: Any) -> Acknowledgement:
        """Send ``data`` as a batch of its own, which is stored atomically. Waits for buffer space, not for the commit.

        Args:
            data: The data, as for ``Stream.append``. For a JSON stream, the ``bytes`` of an array become one message
                per element. ``batch_bytes`` does not apply.

        Returns:
            A future for the result of the batch. It may be ignored, because ``flush`` raises any failure.

        Raises:
            TypeError, ValueError: The data is empty or does not suit the stream's content type.
            ClientClosedError: The producer is closed.
            DurableStreamError: An earlier batch failed (see ``flush``), or the content type could not be fetched.
        """
        body = encode_batch(data, await self._stream.get_content_type())
        await self._wait_for_buffer(len(body) + BUFFERED_RECORD_OVERHEAD_BYTES)
        self._check_open()
        ack = self._add_batch(body)
        self._raise_if_failed()
        return ack

    async def flush(self) -> None:
        """Wait until all records appended so far are committed.

        Raises:
            ProducerFencedError: Another instance with this ID has a higher epoch, or has already used this epoch.
            LeaseExpiredError: The writer lease has expired.
            OutcomeUnknownError: Some records may or may not have been committed.
            UnavailableError: A batch could not be delivered within ``delivery_timeout_s`` seconds.
            DurableStreamError: A batch was rejected, for example because the stream is closed or deleted.
        """
        self._session.check_process()
        self._seal_batch()
        end_seq = self._seq
        while self._unacknowledged and self._unacknowledged[0].seq < end_seq:  # A failure empties the queue.
            self._changed.clear()
            await self._changed.wait()
        self._raise_if_failed()

    async def close_stream(self, *last_records: Any) -> AppendResult:
        """Flush, then permanently close the stream and this producer (PROTOCOL 5.3).

        Unlike ``Stream.close``, this is sent as a producer batch, so a fenced producer cannot close the stream.

        Args:
            last_records: Records to append atomically with the close, so that the final message of a writer lease
                cannot follow them.

        Returns:
            The result; ``next_offset`` is the stream's final offset.

        Raises:
            StreamClosedError: Another writer has already closed the stream.
            ProducerFencedError: Another instance with this ID has taken over.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        return await self._finish(last_records, close_stream=True)

    async def acquire_lease(self) -> None:
        """Wait until the producer holds its writer lease. Entering the producer's context also does this.

        The acquisition starts when the producer is created, and no batch is sent before it succeeds. Without a producer
        lease, this returns at once.

        Raises:
            TooManyLeasesError: The stream has reached its limit of producer leases.
            LeaseExpiredError, LeaseNotHeldError, ProducerFencedError: This ID and epoch have been used before.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        while self._lease is not None and not self._lease.is_held:
            self._raise_if_failed()
            self._changed.clear()
            await self._changed.wait()

    async def set_final_message(self, message: Any, *, timeout_s: float | None = None) -> None:
        """Replace the final message of the writer lease, and wait until that is committed. This does not flush.

        Args:
            message: The new message, as in ``WriterLease``. None removes it.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            TypeError, ValueError: The producer has no lease, or ``message`` does not suit the stream's content type.
            LeaseExpiredError: The lease has expired.
            DurableStreamError: The producer has stopped, or the request failed.
        """
        if self._lease is None:
            raise ValueError("this producer has no writer lease; pass lease to Stream.create or Stream.producer")
        await self.acquire_lease()
        self._check_open()
        await self._lease.set_final_message(message, self._session.timeout(timeout_s))

    async def release_lease(self, *last_records: Any) -> AppendResult:
        """Flush, then release the producer lease and close this producer. The stream stays open.

        Args:
            last_records: Records to append atomically with the release, so that the final message cannot follow them.

        Returns:
            The result; ``next_offset`` is the offset just after the producer's last record, or a later one.

        Raises:
            ValueError: The producer has no producer lease.
            LeaseExpiredError: The lease has expired, so ``last_records`` were not stored.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        if not self._has_producer_lease:
            raise ValueError("this producer has no producer lease; a stream lease ends with close_stream()")
        return await self._finish(last_records, close_stream=False)

    async def wait_stopped(self) -> DurableStreamError:
        """Wait until the producer fails or is closed.

        With a writer lease, even an idle producer learns with its next heartbeat that the lease has expired, or that
        the stream was closed or deleted. That takes a third of the duration, or ``max_heartbeat_interval_s`` if less.

        Returns:
            The reason, such as ``LeaseExpiredError`` or ``StreamClosedError``. It is a ``ClientClosedError`` if the
            caller has closed or aborted the producer.
        """
        await self._stopped.wait()
        self._unflushed.dismiss()
        return self._failure or ClientClosedError("this producer was closed")

    def abort(self) -> None:
        """Stop the producer and drop the records not yet sent. Its writer lease is left to expire."""
        self._unflushed.dismiss()
        self._fail(ClientClosedError("this producer was aborted; batches in flight may still be committed"))

    async def aclose(self) -> None:
        """Flush and reject further records. The stream stays open.

        A producer lease is released. A stream lease is no longer renewed.

        Raises:
            DurableStreamError: A batch failed, as for ``flush``.
        """
        if self._has_producer_lease and not self._closed:
            await self.release_lease()
        self._before_close()
        self._closed = True
        try:
            await self.flush()
        finally:
            self._stop()

    async def __aenter__(self) -> Self:
        try:
            await self.acquire_lease()
        except asyncio.CancelledError:
            self.abort()
            raise
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if exc is not None:
            self.abort()
            return
        try:
            await self.aclose()
        except asyncio.CancelledError:
            self.abort()
            raise

    async def _finish(self, records: Sequence[Any], *, close_stream: bool) -> AppendResult:
        """Send the last batch, which closes the stream or releases the lease, unless that has already begun."""
        encoded = [encode_record(record, await self._stream.get_content_type()) for record in records]
        if self._last_ack is None:
            self._check_open()
            if self._lease is None:
                await self.flush()
        if self._last_ack is None:  # Another task may have started to close during the flush.
            self._before_close()
            # With a lease, the unsent records join the last batch, so that the final message cannot follow them.
            if self._lease is None or encoded:
                self._seal_batch()
            self._raise_if_failed()
            self._closed = True
            self._closes_stream = close_stream
            self._last_ack = RecordFuture()
            self._buffered_bytes += sum(map(len, encoded)) + BUFFERED_RECORD_OVERHEAD_BYTES * len(encoded)
            self._acks.append(self._last_ack)
            batch = self._queue_batch([*self._accumulator.drain(), *encoded])
            batch.closes_stream = close_stream
            batch.releases_lease = self._has_producer_lease
            self._send_queued()
        elif encoded or (close_stream and not self._closes_stream):
            self._check_open()
        try:
            return await asyncio.shield(self._last_ack)
        except DurableStreamError:
            self._unflushed.dismiss()
            raise

    # ---------------------------------------------------------------------------------------------------- blocking API

    def _open_sink(self, before_close: Callable[[], None]) -> RecordSink:
        """Return the interface for a queue of records, which ``before_close`` must drain."""
        self._before_close = before_close
        return RecordSink(self._has_space, self._wait_for_space, self._add_queued)

    def _has_space(self, cost: int) -> bool:
        return self._failure is None and self._buffered_bytes + cost <= self._config.buffered_bytes

    async def _wait_for_space(self, cost: int) -> bool:
        if self._must_wait_for_buffer(cost):
            await self._wait_for_buffer(cost)
            return True
        self._check_open()
        return False

    def _add_queued(self, data: bytes, is_batch: bool) -> RecordFuture:
        try:
            return self._add_batch(data) if is_batch else self._add_record(data)
        except Exception as error:
            self._fail(as_stream_error(error))  # No later record may follow a dropped one.
            return self._reject_record()

    # --------------------------------------------------------------------------------------------------------- sending

    def _add_record(self, data: bytes) -> RecordFuture:
        """Add an encoded record. The caller has checked that the producer is not closed and has buffer space."""
        size = len(data)
        accumulator = self._accumulator
        if not accumulator.fits(size):
            self._seal_batch()
        if self._failure is not None:
            return self._reject_record()
        ack = RecordFuture()
        self._acks.append(ack)
        self._buffered_bytes += size + BUFFERED_RECORD_OVERHEAD_BYTES
        self._unflushed.add()
        if accumulator.add(data):
            self._seal_batch()
        elif len(self._acks) == 1:
            if self._config.linger_s:
                self._start_linger()
            else:
                self._request_slot()
        return ack

    def _add_batch(self, body: bytes) -> RecordFuture:
        """Add an encoded batch, under the same conditions as ``_add_record``."""
        self._seal_batch()
        if self._failure is not None:
            return self._reject_record()
        ack = RecordFuture()
        cost = len(body) + BUFFERED_RECORD_OVERHEAD_BYTES
        self._buffered_bytes += cost
        self._unflushed.add()
        self._unacknowledged.append(_Batch(self._seq, body, [ack], cost))
        self._seq += 1
        self._send_queued()
        return ack

    def _reject_record(self) -> RecordFuture:
        """Return the future of a record that has arrived after the producer's failure."""
        assert self._failure is not None
        self._unflushed.add()
        ack = RecordFuture()
        ack.fail(self._failure, self._unflushed)
        return ack

    def _must_wait_for_buffer(self, cost: int) -> bool:
        is_full = self._buffered_bytes > 0 and self._buffered_bytes + cost > self._config.buffered_bytes
        return is_full and self._failure is None

    async def _wait_for_buffer(self, cost: int) -> None:
        while self._must_wait_for_buffer(cost):
            self._changed.clear()
            self.end_linger()  # No further record can join the batch.
            await self._changed.wait()

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            self._unflushed.dismiss()
            raise self._failure

    def _check_open(self) -> None:
        self._session.check_process()
        self._raise_if_failed()
        if self._closed:
            raise ClientClosedError("this producer was closed")

    @property
    def _has_producer_lease(self) -> bool:
        return self._lease is not None and self._lease.holder is not None

    @property
    def _is_partial_batch_due(self) -> bool:
        return bool(self._acks) and not self._is_lingering and not self._unacknowledged

    def _start_linger(self) -> None:
        if self._check_session():
            self._is_lingering = True
            self._flush_timer.add(self.end_linger)

    def _cancel_linger(self) -> None:
        if self._is_lingering:
            self._is_lingering = False
            self._flush_timer.discard(self.end_linger)

    def _check_session(self) -> bool:
        """Return whether this event loop may use the client's timer and window. If not, fail the producer."""
        try:
            self._session.check_usable()
        except DurableStreamError as error:
            self._fail(error)
            return False
        return True

    def _request_slot(self) -> None:
        """Queue for a slot in the shard's send window if a partial batch is due. Records accumulate meanwhile."""
        if not self._has_requested_slot and self._is_partial_batch_due and self._check_session():
            self._has_requested_slot = True
            self._window = self._session.send_window(self._stream.path)
            self._window.request(self._send_partial_batch)

    def _send_partial_batch(self) -> bool:
        self._has_requested_slot = False
        if is_due := self._is_partial_batch_due:  # The batch may have been filled or flushed since the request.
            self._seal_batch()
        return is_due

    def _seal_batch(self) -> None:
        """Turn the accumulated records into a numbered batch and queue it."""
        self._cancel_linger()
        if self._acks:
            self._queue_batch(self._accumulator.drain())
            self._send_queued()

    def _queue_batch(self, records: list[bytes]) -> _Batch:
        is_array = bool(records) and is_json(self._stream.content_type or "")
        body = b"[%b]" % b",".join(records) if is_array else b"".join(records)
        cost = sum(map(len, records)) + BUFFERED_RECORD_OVERHEAD_BYTES * len(records)
        batch = _Batch(self._seq, body, self._acks, cost)
        self._acks = []
        self._unacknowledged.append(batch)
        self._seq += 1
        return batch

    def _send_queued(self) -> None:
        """Send queued batches, up to the in-flight limit."""
        if self._lease is not None and not self._lease.is_held:
            return
        max_in_flight = self._config.max_in_flight if self._has_committed else 1
        for batch in list(self._unacknowledged):
            if self._failure is not None or self._has_gap or self._in_flight >= max_in_flight:
                return
            if (batch.closes_stream or batch.releases_lease) and batch is not self._unacknowledged[0]:
                return  # A closed stream would reject the retries of earlier batches, even those that it holds.
            if batch.needs_resend or not batch.is_sent:
                self._send(batch)

    def _send(self, batch: _Batch) -> None:
        request = AppendRequest(
            self._stream.path,
            batch.body,
            self._stream.content_type if batch.body else None,
            batch.closes_stream,
            producer=ProducerBatch(self.id, self.epoch, batch.seq),
            expected_stream_id=self._expected_stream_id,
            release_lease=batch.releases_lease,
        )
        if self._lease is not None:
            batch.sent_at_s = asyncio.get_running_loop().time()
        try:
            response = self._session.transport.begin_append(request, self._config.delivery_timeout_s)
        except Exception as error:
            self._fail(as_stream_error(error))
            return
        batch.is_sent = True
        batch.needs_resend = False
        self._in_flight += 1
        response.add_done_callback(partial(self._on_response, batch))

    # -------------------------------------------------------------------------------------------------------- outcomes

    def _on_response(self, batch: _Batch, done: asyncio.Future[AppendResult]) -> None:
        error = None if done.cancelled() else done.exception()
        self._in_flight -= 1
        if self._failure is not None:
            return
        if done.cancelled():
            self._on_cancelled(batch)
        elif error is None:
            self._on_committed(batch, done.result())
        elif isinstance(error, SequenceGapError) and self._is_gap_recoverable(batch, error.expected_seq):
            batch.needs_resend = self._has_gap = True
            batch.maybe_applied |= error.maybe_applied
        elif isinstance(error, ProducerFencedError) and self._can_claim_epoch and not self._has_producer_lease:
            self._claim_epoch(error.epoch + 1)
        else:
            failure = as_stream_error(error)
            self._fail(to_unknown_outcome(failure) if batch.maybe_applied else failure, batch)

    def _on_cancelled(self, batch: _Batch) -> None:
        """Resend a batch whose request was cancelled by other code, such as ``asyncio.run`` at its end."""
        if not self._has_committed:  # A recreated stream would store a first batch again.
            self._fail(OutcomeUnknownError("the first batch was cancelled; it may or may not have been stored"), batch)
            return
        batch.cancellations += 1
        if batch.cancellations > MAX_RESTARTS:
            message = f"a batch was cancelled {batch.cancellations} times; it may or may not have been stored"
            self._fail(OutcomeUnknownError(message), batch)
            return
        batch.needs_resend = True
        batch.maybe_applied = True
        self._has_gap = False  # This may be the missing batch.
        self._send_queued()

    def _is_gap_recoverable(self, batch: _Batch, expected: int) -> bool:
        """Return whether the batch that the server expects is still unacknowledged, so that a retry fills the gap."""
        return self._unacknowledged[0].seq <= expected < batch.seq

    @property
    def _can_claim_epoch(self) -> bool:
        return self._auto_claim and not self._has_committed

    def _on_committed(self, batch: _Batch, result: AppendResult) -> None:
        if result.duplicate and not self._has_committed and not self._check_own_duplicate(batch, result):
            return
        self._has_committed = True
        self._has_gap = False
        self._unacknowledged.remove(batch)
        self._buffered_bytes -= batch.buffered_bytes
        self._unflushed.acknowledge(len(batch.acks))
        for ack in batch.acks:
            if not ack.done():
                ack.set_result(result)
        if batch.closes_stream or batch.releases_lease:
            self._stop()
        elif self._lease is not None and not result.duplicate:
            self._lease.record_renewal(batch.sent_at_s)
        if self._unacknowledged:
            self._send_queued()
        else:
            if self._window is not None:
                self._window.release(self._send_partial_batch)
            self._request_slot()
        self._changed.set()

    def _check_own_duplicate(self, batch: _Batch, result: AppendResult) -> bool:
        """Return whether a first batch reported as a duplicate was written by this run.

        If it was not, or if that is unknown, claim a new epoch or fail the producer.
        """
        if self._is_new_id:
            return True
        if result.resent:
            self._fail(
                OutcomeUnknownError(
                    f"the first batch of producer {self.id!r} in epoch {self.epoch} is a duplicate, either of an "
                    "attempt whose response was lost or of another run; check the stream, and use a higher epoch for "
                    "each run"
                ),
                batch,
            )
        elif self._can_claim_epoch:
            self._claim_epoch(self.epoch + 1)
        else:
            self._fail(
                ProducerFencedError(
                    f"producer {self.id!r} has already used epoch {self.epoch}, so nothing was stored; "
                    "use a higher epoch for each run, or pass auto_claim=True",
                    self.epoch,
                ),
                batch,
            )
        return False

    def _claim_epoch(self, epoch: int) -> None:
        """Resend all batches in a new epoch. No batch may be in flight."""
        self.epoch = epoch
        for batch in self._unacknowledged:
            batch.is_sent = False
        if self._lease is not None and self._has_producer_lease:
            self._lease.claim(LeaseHolder(self.id, epoch), self._config.delivery_timeout_s)
        self._send_queued()

    def _on_lease_acquired(self, holder: LeaseHolder) -> None:
        self.epoch = holder.epoch
        self._send_queued()
        self._changed.set()

    def _on_lease_rejected(self, error: DurableStreamError) -> None:
        # A batch in flight gets its own, exact outcome. It may also be the one that has just ended the lease.
        if not (self._in_flight and self._lease is not None and self._lease.is_held):
            self._fail(error)

    def _stop(self) -> None:
        self._stopped.set()
        if self._lease is not None:
            self._lease.stop()

    def _fail(self, error: DurableStreamError, rejected: _Batch | None = None) -> None:
        """Fail the producer permanently. Batches in flight, other than ``rejected``, get an unknown outcome."""
        if self._failure is not None:
            return
        unknown = OutcomeUnknownError(f"this batch was in flight when another batch failed: {error}")
        self._failure = error
        self._unflushed.failure = error
        self._stop()
        self._cancel_linger()
        failures = [
            (ack, unknown if batch.is_sent and batch is not rejected else error)
            for batch in self._unacknowledged
            for ack in batch.acks
        ]
        failures += [(ack, error) for ack in self._acks]
        self._unacknowledged.clear()
        self._accumulator.drain()
        self._acks = []
        self._buffered_bytes = 0
        for ack, failure in failures:
            if not ack.done():
                ack.fail(failure, self._unflushed)
        self._changed.set()


def encode_batch(data: Any, content_type: str) -> bytes:
    """Encode the argument of ``Producer.append_batch``. Raise TypeError or ValueError if it is invalid."""
    body = encode(data, content_type)
    if not body:
        raise ValueError("a batch must not be empty")
    return body


def as_stream_error(error: BaseException) -> DurableStreamError:
    """Return an SDK error unchanged, and convert any other exception to ``OutcomeUnknownError``."""
    if isinstance(error, DurableStreamError):
        return error
    return OutcomeUnknownError(f"{type(error).__name__}: {error}; the request may or may not have taken effect")
