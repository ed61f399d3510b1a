"""The transfer of encoded records from blocking callers to a producer, without a thread switch for each record.

Invariants:

- A callback that drains the queue is scheduled before ``put`` returns. The loop runs callbacks in order, so every later
  call, such as ``flush``, finds the record in the producer.
- Queued records count toward the producer's ``buffered_bytes``, so draining never waits.
- The producer closes the queue before it closes itself. A concurrent record is therefore either flushed or rejected.
- A record whose call was interrupted is added before the records of later calls, or not at all.
- The queue has no lock. A signal handler that interrupts ``put`` may call ``flush``, and the loop would wait forever.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._internal.threads import ThreadFuture, yield_to_greenlets
from durable_streams_client.streams.producer import BUFFERED_RECORD_OVERHEAD_BYTES, Producer
from durable_streams_client.streams.unflushed import RecordFuture
from durable_streams_client.types import AppendResult


class BlockingRecordFuture(ThreadFuture[AppendResult]):
    """The future of a record for blocking callers. It cannot be cancelled."""

    _failed: RecordFuture | None = None

    def __init__(self) -> None:
        super().__init__()
        self.set_running_or_notify_cancel()

    def copy_outcome(self, ack: RecordFuture) -> None:
        """Complete this future like the producer's own."""
        if (error := ack.peek_exception()) is not None:
            self._failed = ack
            self.set_exception(error)
        else:
            self.set_result(ack.result())

    def _wait(self, timeout_s: float | None) -> None:
        super()._wait(timeout_s)
        if self._failed is not None:
            self._failed.exception()  # The caller is about to get the error.


class Record(NamedTuple):
    """An encoded record.

    Attributes:
        data: The encoded record or batch.
        is_batch: Whether ``data`` is a batch of its own.
        acknowledged: The future that receives the outcome, if the caller wants one.
    """

    data: bytes
    is_batch: bool = False
    acknowledged: BlockingRecordFuture | None = None


class RecordQueue:
    """The records that callers have appended, and that the loop has not yet passed to the producer."""

    def __init__(self, loop: LoopThread, producer: Producer) -> None:
        self._loop = loop
        self._entries: deque[list[Record]] = deque()
        """The records of each call. The loop empties a list when it takes the records."""
        self._queued_bytes = 0
        self._drain_count = 0
        self._scheduled_at: int | None = None
        """The value of ``_drain_count`` at which a drain was last scheduled."""
        self._closed = False
        self._sink = producer._open_sink(self._close)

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
            waiting = deque(entry)
            try:
                self._loop.run(self._add_when_possible(waiting))
            finally:
                waiting.clear()  # After an interrupt, the loop may see later records before it sees the cancellation.

    def _try_put(self, entry: list[Record]) -> bool:
        cost = sum(map(_cost, entry))
        if self._closed or not self._sink.has_space(self._queued_bytes + cost):
            return False
        self._queued_bytes += cost
        self._entries.append(entry)
        return True

    def _schedule_drain(self) -> None:
        drain_count = self._drain_count
        if drain_count != self._scheduled_at:
            self._loop.post(self._drain)
            self._scheduled_at = drain_count

    async def _add_when_possible(self, waiting: deque[Record]) -> None:
        """Add records as space becomes free. The caller's thread may clear ``waiting`` at any time."""
        self._drain()
        for record in waiting.copy():
            while await self._sink.wait_for_space(_cost(record)):
                self._drain()
            if not waiting:
                return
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
        ack = self._sink.add(record.data, record.is_batch)
        if record.acknowledged is None:
            return
        if ack.done():
            record.acknowledged.copy_outcome(ack)
        else:
            ack.add_done_callback(record.acknowledged.copy_outcome)
            self._loop.track(record.acknowledged)

    def _close(self) -> None:
        if not self._closed:
            self._closed = True
            self._take_entries()


def _cost(record: Record) -> int:
    return len(record.data) + BUFFERED_RECORD_OVERHEAD_BYTES
