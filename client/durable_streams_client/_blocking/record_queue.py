"""The transfer of encoded records from blocking callers to a producer, without a thread switch for each record.

Invariants:

- A callback that drains the queue is scheduled before ``put`` returns. The loop runs callbacks in order, so every later
  call, such as ``flush``, finds the record in the producer.
- Queued records count toward the producer's ``buffered_bytes``, so draining never waits.
- The producer closes the queue before it closes itself. A concurrent record is therefore either flushed or rejected.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._blocking.threads import create_native_lock, yield_to_greenlets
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
        self._lock = create_native_lock()
        """Never held during a system call, which would make the threads take turns for each record."""
        self._records: list[Record] = []
        self._scheduled: list[Record] | None = None
        """The latest list for which a drain was scheduled. Each drain starts a new list."""
        self._queued_bytes = 0
        self._closed = False
        producer._before_close = self._close

    def put(self, records: Sequence[Record]) -> None:
        """Queue records in order. Wait for the loop only if the buffer is full or the producer has stopped.

        Raises:
            DurableStreamError: The producer has stopped.
        """
        yield_to_greenlets()
        queued = self._try_put(records)
        if queued is None:
            self._loop.run(self._put_when_possible(records))
        elif queued is not self._scheduled:
            self._loop.post(self._drain)
            self._scheduled = queued

    def _try_put(self, records: Sequence[Record]) -> list[Record] | None:
        """Queue all records and return the list that holds them, or queue none and return None."""
        cost = sum(map(_cost, records))
        producer = self._producer
        with self._lock:
            if self._closed or producer._failure is not None:
                return None
            used_bytes = producer._buffered_bytes + self._queued_bytes
            is_only_record = not used_bytes and len(records) == 1
            if used_bytes + cost > producer._config.buffered_bytes and not is_only_record:
                return None
            self._queued_bytes += cost
            self._records.extend(records)
            return self._records

    async def _put_when_possible(self, records: Sequence[Record]) -> None:
        self._drain()
        if self._try_put(records) is None:
            for record in records:
                while self._try_put([record]) is None:
                    self._drain()
                    await self._producer._wait_for_buffer(_cost(record))
                    self._producer._check_open()
        self._drain()

    def _drain(self) -> None:
        with self._lock:
            records = self._records
            self._records = []
            drained_bytes = self._queued_bytes
        for record in records:
            self._add(record)
        records.clear()  # `_scheduled` may still refer to the list.
        with self._lock:
            self._queued_bytes -= drained_bytes  # Only now has the producer counted them.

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
        with self._lock:
            self._closed = True
        self._drain()


def _cost(record: Record) -> int:
    return len(record.data) + BUFFERED_RECORD_OVERHEAD_BYTES


def _copy_outcome(acknowledged: Future[AppendResult], ack: Acknowledgement) -> None:
    if (error := ack.exception()) is not None:
        acknowledged.set_exception(error)
    else:
        acknowledged.set_result(ack.result())
