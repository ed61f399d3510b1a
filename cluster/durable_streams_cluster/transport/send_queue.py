"""The bounded send queue of one peer connection. It batches payloads."""

from collections import deque
from enum import StrEnum

from durable_streams_cluster.common.limits import PeerLimits


class Lane(StrEnum):
    """One of the connections to a peer. A payload waits only for earlier payloads on the same lane."""

    HEARTBEAT = "heartbeat"
    """Heartbeats and votes. On a slow network, one entry can take longer to send than an election timeout."""
    RAFT = "raft"
    """All messages that belong on neither of the other lanes."""
    BULK = "bulk"
    """Snapshot chunks and large entries."""


class SendQueue:
    """The send queue of one connection.

    After an overflow, the queue rejects everything until it is half empty. The dropped payloads therefore form
    one contiguous gap.

    Attributes:
        queued_bytes: Total size of the queued payloads.
        dropped: Number of payloads that were dropped instead of sent.
    """

    __slots__ = ("_lane", "_limits", "_max_bytes", "_max_payload", "_payloads", "dropped", "full", "queued_bytes")

    def __init__(self, lane: Lane, limits: PeerLimits) -> None:
        is_bulk = lane is Lane.BULK
        self._lane = lane
        self._limits = limits
        self._max_bytes = limits.bulk_queue_bytes if is_bulk else limits.raft_queue_bytes
        self._max_payload = limits.bulk_payload_bytes if is_bulk else limits.raft_payload_bytes
        self._payloads: deque[bytes] = deque()
        self.queued_bytes = 0
        self.dropped = 0
        self.full = False
        """Whether the queue has overflowed and not yet drained to half its capacity."""

    def __len__(self) -> int:
        """Return the number of queued payloads."""
        return len(self._payloads)

    def put(self, payload: bytes) -> bool:
        """Queue ``payload``, or return False if the queue is full.

        The last accepted payload may exceed the queue's capacity. Otherwise a steady flow of small payloads could
        starve large ones.

        Raises:
            ValueError: The payload exceeds the size limit of the lane.
        """
        self.check_size(payload)
        self.full = (
            self.full or self.queued_bytes >= self._max_bytes or len(self._payloads) >= self._limits.queue_payloads
        )
        if self.full:
            self.dropped += 1
            return False
        self._payloads.append(payload)
        self.queued_bytes += len(payload)
        return True

    def check_size(self, payload: bytes) -> None:
        """Raise ValueError if the payload exceeds the size limit of the lane, which is a bug in the caller."""
        if len(payload) > self._max_payload:
            raise ValueError(
                f"{self._lane.value} payload of {len(payload)} bytes exceeds the limit of {self._max_payload} bytes"
            )

    def pop_batch(self) -> list[bytes]:
        """Remove and return the next batch, in send order. The batch is empty if the queue is."""
        limits = self._limits
        payloads = self._payloads
        batch: list[bytes] = []
        remaining_bytes = limits.batch_bytes
        while payloads and len(batch) < limits.batch_payloads and (len(payloads[0]) <= remaining_bytes or not batch):
            payload = payloads.popleft()
            remaining_bytes -= len(payload)
            batch.append(payload)
        self.queued_bytes -= sum(map(len, batch))
        if self.full and self.queued_bytes <= self._max_bytes // 2 and len(self) <= limits.queue_payloads // 2:
            self.full = False
        return batch

    def clear(self) -> None:
        """Drop all queued payloads and count them as dropped."""
        self.dropped += len(self)
        self._payloads.clear()
        self.queued_bytes = 0
        self.full = False
