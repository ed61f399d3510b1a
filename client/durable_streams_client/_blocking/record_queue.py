"""The transfer of encoded records from blocking callers to a producer, without a thread switch for each record.

Invariants:

- A callback that drains the queue is scheduled before ``put`` returns. The loop runs callbacks in order, so every later
  call, such as ``flush``, finds the record in the producer.
- Queued records count toward the producer's ``buffered_bytes``, so draining never waits.
- The producer closes the queue before it closes itself. A concurrent record is therefore either flushed or rejected.
- The queue has no lock. A signal handler that interrupts ``put`` may call ``flush``, and the loop would wait forever.
"""

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._blocking.threads import yield_to_greenlets
from durable_streams_client.streams.producer import (
    BUFFERED_RECORD_OVERHEAD_BYTES,
    Acknowledgement,
    Producer,
    as_stream_error,
)
from durable_streams_client.types import AppendResult


class Record(NamedTuple):
    """An encoded record.

    Attributes:
        add: The method of the producer that accepts ``data``.
        data: The encoded record or batch.
        acknowledged: The future that receives the outcome, if the caller wants one.
    """

    add: Callable[[bytes], Acknowledgement]
    data: bytes
    acknowledged: Future[AppendResult] | None = None


class RecordQueue:
    """The records that callers have appended, and that the loop has not yet passed to the producer."""

    def __init__(self, loop: LoopThread, producer: Producer) -> None:
        self._loop = loop
        self._producer = producer
        self._entries: deque[list[Record]] = deque()
        """The records of each call. The loop empties a list when it takes the records."""
        self._queued_bytes = 0
        self._drain_count = 0
        self._scheduled_at: int | None = None
        """The value of ``_drain_count`` at which a drain was last scheduled."""
        self._closed = False
        producer._before_close = self._close

    def put(self, records: Sequence[Record]) -> None:
        """Queue records in order. Wait for the loop only if the buffer is full or the producer has stopped.

        Raises:
            DurableStreamError: The producer has stopped.
        """
        yield_to_greenlets()
        entry = list(records)
        if self._try_put(entry):
            self._schedule_drain()
            if not self._closed:
                return
        if entry:  # Otherwise the last drain has taken the records.
            self._loop.run(self._add_when_possible(entry))

    def _try_put(self, entry: list[Record]) -> bool:
        cost = sum(map(_cost, entry))
        producer = self._producer
        if self._closed or producer._failure is not None:
            return False
        if producer._buffered_bytes + self._queued_bytes + cost > producer._config.buffered_bytes:
            return False
        self._queued_bytes += cost
        self._entries.append(entry)
        return True

    def _schedule_drain(self) -> None:
        drain_count = self._drain_count
        if drain_count != self._scheduled_at:
            self._loop.post(self._drain)
            self._scheduled_at = drain_count

    async def _add_when_possible(self, entry: list[Record]) -> None:
        self._drain()
        for record in entry:
            while self._producer._must_wait_for_buffer(_cost(record)):
                await self._producer._wait_for_buffer(_cost(record))
                self._drain()
            self._producer._check_open()
            self._add(record)

    def _drain(self) -> None:
        if not self._closed:
            self._take_entries()

    def _take_entries(self) -> None:
        self._drain_count += 1
        for _ in range(len(self._entries)):
            entry = self._entries.popleft()
            for record in entry:
                self._add(record)
            cost = sum(map(_cost, entry))
            self._queued_bytes -= cost  # Only now has the producer counted them.
            entry.clear()

    def _add(self, record: Record) -> None:
        acknowledged = record.acknowledged
        unflushed = self._producer._unflushed
        unflushed_count = unflushed.count
        try:
            ack = record.add(record.data)
        except Exception as error:
            self._producer._fail(as_stream_error(error))  # No later record may follow a dropped one.
            error.__traceback__ = None  # It would grow with each queued record that raises the same failure.
            unflushed.add(unflushed_count + 1)  # Raising has reset the count, but the error has reached no caller.
            if acknowledged is not None:
                acknowledged.set_exception(error)
            return
        if acknowledged is not None:
            ack.add_done_callback(partial(_copy_outcome, acknowledged))
            self._loop.track(acknowledged)

    def _close(self) -> None:
        if not self._closed:
            self._closed = True
            self._take_entries()


def _cost(record: Record) -> int:
    return len(record.data) + BUFFERED_RECORD_OVERHEAD_BYTES


def _copy_outcome(acknowledged: Future[AppendResult], ack: Acknowledgement) -> None:
    if (error := ack.exception()) is not None:
        acknowledged.set_exception(error)
    else:
        acknowledged.set_result(ack.result())
