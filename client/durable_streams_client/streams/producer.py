"""The idempotent producer: appends records exactly once and in order (PROTOCOL 5.2.1).

``Accumulator`` collects records into a batch. ``Producer`` numbers the batches and keeps several in flight.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from durable_streams_client._internal.encoding import encode_record
from durable_streams_client.errors import (
    ClientClosedError,
    DurableStreamError,
    OutcomeUnknownError,
    ProducerFencedError,
    SequenceGapError,
)
from durable_streams_client.transport.session import Session
from durable_streams_client.types import AppendRequest, AppendResult, ProducerBatch, is_json

if TYPE_CHECKING:
    from durable_streams_client.streams.stream import Stream

RECORD_COST = 128
"""The bookkeeping bytes charged for each unacknowledged record, in addition to its size."""

Acknowledgement = asyncio.Future[AppendResult]
"""Resolves to the result of a record's batch once the batch is committed."""


@dataclass(frozen=True, slots=True)
class ProducerLimits:
    """Bounds of a producer. Sizes in bytes, times in seconds."""

    batch_bytes: int = 256 * 1024
    """A batch is one append: at most so large, unless one record is larger."""
    batch_records: int = 5_000
    linger_s: float = 0.0
    """How long a record waits for others while a batch could leave. With 0 none waits: a batch is what gathered while
    as many as may be under way were."""
    in_flight: int = 8
    """Batches that left and are not acknowledged."""
    buffered_bytes: int = 8 * 1024 * 1024
    """Records that are not acknowledged, each with 128 bytes of what is known of it; an append waits for room."""
    delivery_timeout_s: float = 120.0
    """A batch that is not acknowledged after so long fails, and with it the producer."""

    def __post_init__(self) -> None:
        """Raise ValueError when a bound is none."""
        for name in ("batch_bytes", "batch_records", "in_flight", "buffered_bytes", "delivery_timeout_s"):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be more than 0")
        if self.linger_s < 0:
            raise ValueError("linger_s must not be less than 0")


class Accumulator:
    """The records of the next batch, in order. Time is an argument, so it performs no I/O."""

    def __init__(self, limits: ProducerLimits) -> None:
        self._limits = limits
        self._max_bytes, self._max_records = limits.batch_bytes, limits.batch_records
        self._records: list[bytes] = []
        self._bytes = 0
        self._since_s = 0.0

    def __len__(self) -> int:
        return len(self._records)

    def fits(self, size: int) -> bool:
        """Return whether a record of ``size`` bytes fits. Any record fits into an empty batch."""
        records = self._records
        within = self._bytes + size < self._max_bytes and len(records) < self._max_records
        return within or not records

    def add(self, record: bytes, now_s: float) -> None:
        """Add a record that fits."""
        if not self._records:
            self._since_s = now_s
        self._records.append(record)
        self._bytes += len(record) + 1

    def is_full(self) -> bool:
        """Return whether the batch has reached a limit."""
        return self._bytes >= self._max_bytes or len(self._records) >= self._max_records

    def linger_left_s(self, now_s: float) -> float:
        """Return the remaining linger time in seconds."""
        return max(0.0, self._since_s + self._limits.linger_s - now_s)

    def take(self) -> list[bytes]:
        """Remove and return all records."""
        records, self._records, self._bytes = self._records, [], 0
        return records


class _Batch:
    """One append: it keeps its number until it is acknowledged."""

    __slots__ = ("acks", "body", "closes", "cost", "is_sent", "seq", "waits")

    def __init__(self, seq: int, body: bytes, acks: list[Acknowledgement], cost: int, *, closes: bool = False) -> None:
        self.seq, self.body, self.acks, self.cost = seq, body, acks, cost
        self.closes = closes
        """It has no records, and closes the stream."""
        self.is_sent = False
        """It is under way, or was."""
        self.waits = False
        """It was refused because one before it is missing: it goes again when that one is stored."""


class Producer:
    """Of one stream. Made by ``Stream.producer``; a context manager that ends with everything acknowledged.

    ::

        async with stream.producer() as producer:
            for record in records:
                await producer.append(record)   # waits for room only

    A record is stored as it is: those of a stream of bytes have nothing between them, so bring what divides them (a
    line feed). When something fails for good, so does every record that was not acknowledged, and each later call.

    One batch is under way until the first is acknowledged: only then is it known that nobody else wrote under this id
    in this epoch. Else, with batches 0 to 3 of an earlier run stored, the new ones would be taken for these, the next
    would be stored, and the first four never.
    """

    def __init__(
        self,
        session: Session,
        stream: "Stream",
        identity: str,
        epoch: int,
        *,
        is_fresh: bool,
        auto_claim: bool,
        limits: ProducerLimits,
    ) -> None:
        """``is_fresh``: nobody has had this ``identity`` before. Raises ValueError: no server takes this epoch."""
        if not 0 <= epoch < 2**53:
            raise ValueError("epoch must be from 0 to 2**53 - 1")
        self._session = session
        self._stream = stream
        self.id = identity
        self.epoch = epoch
        """Of what is sent now; with ``auto_claim`` it may grow until something was stored."""
        self._is_fresh = is_fresh
        self._auto_claim = auto_claim
        self._limits = limits
        self._accumulator = Accumulator(limits)
        self._acks: list[Acknowledgement] = []
        """Of the records that gather."""
        self._unacknowledged: deque[_Batch] = deque()
        """In the order of their numbers; those that were not sent yet are last."""
        self._in_flight = 0
        self._gap = False
        """A batch is missing: until it is stored, whatever is sent behind it would be refused."""
        self._seq = 0
        self._buffered = 0
        self._has_stored = False
        self._timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._failure: DurableStreamError | None = None
        self._closed = False
        self._end: Acknowledgement | None = None
        """Of the batch that closes the stream."""

    async def append(self, record: Any) -> Acknowledgement:
        """Take one record; waits while there is no room, and not until it is stored.

        Args:
            record: of a JSON stream, a message: anything that ``json`` encodes, or ``bytes`` that are one; else
                ``bytes``, or a ``str`` that is stored as UTF-8.

        Returns:
            A future with the place where it is stored. It need not be awaited: ``flush`` raises what went wrong.

        Raises:
            DurableStreamError: an earlier record could not be stored; see ``flush``.
            TypeError, ValueError: it is nothing that the stream holds.
        """
        data = encode_record(record, self._stream.content_type or await self._stream.known_type())
        size = len(data)
        cost = size + RECORD_COST
        while self._buffered and self._buffered + cost > self._limits.buffered_bytes and self._failure is None:
            self._changed.clear()
            await self._changed.wait()
        self._check()
        accumulator = self._accumulator
        if not accumulator.fits(size):
            self._cut()
            self._check()
        loop = asyncio.get_running_loop()
        ack: Acknowledgement = loop.create_future()
        accumulator.add(data, loop.time())
        self._acks.append(ack)
        self._buffered += cost
        if accumulator.is_full():
            self._cut()
        elif self._timer is None:
            self._leave_soon()
        return ack

    async def flush(self) -> None:
        """Return when every record that was taken before is stored.

        Raises:
            ProducerFencedError: another one with this id took over, or wrote before.
            OutcomeUnknownError: nobody knows whether some were stored.
            DurableStreamError: the stream is closed or gone, nobody answers for ``delivery_timeout_s``, or the like.
        """
        self._cut()
        upto = self._seq
        while self._unacknowledged and self._unacknowledged[0].seq < upto:  # None are left behind a failure.
            self._changed.clear()
            await self._changed.wait()
        if self._failure is not None:
            raise self._failure

    async def close_stream(self) -> AppendResult:
        """Flush, let the stream take no more appends, for ever (PROTOCOL 5.3), and take no more.

        Unlike ``Stream.close`` this is one of the batches: one that was fenced off closes nothing, and neither does
        whoever comes after another one that closed it. Raises what ``flush`` does.
        """
        if self._end is None:
            self._check()
            await self.flush()
        if self._end is None:  # Nobody else began meanwhile.
            self._cut()  # What others brought since.
            if self._failure is not None:
                raise self._failure
            self._closed = True
            self._end = asyncio.get_running_loop().create_future()
            self._buffered += RECORD_COST
            self._unacknowledged.append(_Batch(self._seq, b"", [self._end], RECORD_COST, closes=True))
            self._seq += 1
            self._pump()
        return await asyncio.shield(self._end)

    async def aclose(self) -> None:
        """Flush, and take no more. Raises what ``flush`` does."""
        self._closed = True
        await self.flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.aclose()
        else:
            self._fail(ClientClosedError("this producer was given up; what was under way may yet be stored"))

    # --------------------------------------------------------------------------------------------------------- leaving

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise ClientClosedError("this producer was closed")

    @property
    def _may_send(self) -> bool:
        """Whether another batch may leave now."""
        return not self._gap and self._in_flight < (self._limits.in_flight if self._has_stored else 1)

    def _leave_soon(self) -> None:
        """Let what gathers leave once it has waited for as long as it may, and others are out of the way."""
        if self._timer is None and self._accumulator and self._may_send:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._accumulator.linger_left_s(loop.time()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._may_send:
            self._cut()

    def _cut(self) -> None:
        """What gathers is a batch from now on."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._accumulator or self._failure is not None:
            return
        records, acks, self._acks = self._accumulator.take(), self._acks, []
        assert self._stream.content_type is not None
        body = b"[" + b",".join(records) + b"]" if is_json(self._stream.content_type) else b"".join(records)
        cost = sum(map(len, records)) + RECORD_COST * len(records)
        self._unacknowledged.append(_Batch(self._seq, body, acks, cost))
        self._seq += 1
        self._pump()

    def _pump(self) -> None:
        """Send what may leave now."""
        for batch in list(self._unacknowledged):
            if self._failure is not None or not self._may_send:
                return
            if batch.waits or not batch.is_sent:
                self._send(batch)

    def _send(self, batch: _Batch) -> None:
        place = ProducerBatch(self.id, self.epoch, batch.seq)
        type_ = None if batch.closes else self._stream.content_type
        request = AppendRequest(self._stream.path, batch.body, type_, batch.closes, producer=place)
        try:
            sent = self._session.transport.begin_append(request, self._limits.delivery_timeout_s)
        except Exception as error:
            self._fail(_as_stream_error(error))
            return
        batch.is_sent, batch.waits = True, False
        self._in_flight += 1
        sent.add_done_callback(lambda done: self._answered(batch, done))

    # -------------------------------------------------------------------------------------------------------- outcomes

    def _answered(self, batch: _Batch, done: "asyncio.Future[AppendResult]") -> None:
        error = ClientClosedError("it was called off") if done.cancelled() else done.exception()
        self._in_flight -= 1
        if self._failure is not None:
            return
        if error is None:
            self._stored(batch, done.result())
        elif isinstance(error, SequenceGapError) and self._waits_for_another(batch, error.expected_seq):
            batch.waits = self._gap = True
        elif isinstance(error, ProducerFencedError) and self._may_claim:
            if error.resent:
                self._fail(OutcomeUnknownError(f"{error}; before that, this batch may have been stored"), batch)
            else:
                self._claim(error.epoch + 1)
        else:
            self._fail(_as_stream_error(error), batch)

    def _waits_for_another(self, batch: _Batch, expected: int) -> bool:
        """Whether a batch before this one is yet to be stored: it was refused for a moment, and is sent again."""
        return self._unacknowledged[0].seq <= expected < batch.seq

    @property
    def _may_claim(self) -> bool:
        return self._auto_claim and not self._has_stored

    def _stored(self, batch: _Batch, result: AppendResult) -> None:
        if result.duplicate and not self._has_stored and not self._is_ours(batch, result):
            return
        self._has_stored, self._gap = True, False
        self._unacknowledged.remove(batch)
        self._buffered -= batch.cost
        for ack in batch.acks:
            if not ack.done():
                ack.set_result(result)
        self._pump()
        self._leave_soon()
        self._changed.set()

    def _is_ours(self, batch: _Batch, result: AppendResult) -> bool:
        """Whether the first batch is a duplicate of itself, and not one of another run's; else that is seen to."""
        if self._is_fresh:
            return True
        if result.resent:
            self._fail(
                OutcomeUnknownError(
                    f"the first batch of producer {self.id!r} was stored in epoch {self.epoch} before: by a sending "
                    "whose answer was lost, or by another run. Look at the stream; and give each run a larger epoch"
                ),
                batch,
            )
        elif self._may_claim:
            self._claim(self.epoch + 1)
        else:
            self._fail(
                ProducerFencedError(
                    f"producer {self.id!r} wrote in epoch {self.epoch} before: nothing of what is sent was stored. "
                    "Give each run a larger epoch, or let it find one with auto_claim=True",
                    self.epoch,
                ),
                batch,
            )
        return False

    def _claim(self, epoch: int) -> None:
        """All of it again, in another epoch; nothing is under way in this one."""
        self.epoch = epoch
        for batch in self._unacknowledged:
            batch.is_sent = False
        self._pump()

    def _fail(self, error: DurableStreamError, refused: _Batch | None = None) -> None:
        """Nothing more is sent. Of others than ``refused`` that are under way nobody knows what becomes."""
        if self._failure is not None:
            return
        unknown = OutcomeUnknownError(f"it was under way when another batch failed: {error}")
        self._failure = error
        if self._timer is not None:
            self._timer.cancel()
        waiting = [
            (ack, unknown if batch.is_sent and batch is not refused else error)
            for batch in self._unacknowledged
            for ack in batch.acks
        ]
        waiting += [(ack, error) for ack in self._acks]
        self._unacknowledged.clear()
        self._accumulator.take()
        self._acks, self._buffered = [], 0
        for ack, told in waiting:
            if not ack.done():
                ack.set_exception(told)
                ack.exception()  # Whoever awaits it is told; whoever does not hears of it from the producer.
        self._changed.set()


def _as_stream_error(error: BaseException) -> DurableStreamError:
    """What is told of it."""
    if isinstance(error, DurableStreamError):
        return error
    return OutcomeUnknownError(f"{type(error).__name__}: {error}; it may or may not have happened")
