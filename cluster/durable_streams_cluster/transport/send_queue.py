"""The bounded send queue of one peer connection. It sends heartbeats first and batches payloads."""

from collections import deque
from enum import Enum

from durable_streams_cluster.common.limits import PeerLimits


class Lane(Enum):
    """One of the two connections to a peer. Bulk data has its own, so that it cannot delay Raft messages."""

    RAFT = "raft"
    BULK = "bulk"


class PayloadKind(Enum):
    """The traffic class of a payload, which determines its lane and priority."""

    HEARTBEAT = "heartbeat"
    """Sent on the Raft lane, ahead of all queued payloads. If too many are queued, the oldest are dropped."""
    RAFT = "raft"
    """Sent in order on the Raft lane."""
    BULK = "bulk"
    """Sent in order on the bulk lane."""

    @property
    def lane(self) -> Lane:
        """The lane that carries this kind of payload."""
        return Lane.BULK if self is PayloadKind.BULK else Lane.RAFT


class SendQueue:
    """The send queue of one connection.

    After an overflow, the queue rejects everything except heartbeats until it is half empty. The dropped payloads
    therefore form one contiguous gap.

    Attributes:
        queued_bytes: Total size of the queued payloads.
        dropped: Number of payloads that were dropped instead of sent.
    """

    __slots__ = ("_heartbeats", "_limits", "_max_bytes", "_max_payload", "_payloads", "dropped", "full", "queued_bytes")

    def __init__(self, lane: Lane, limits: PeerLimits) -> None:
        is_bulk = lane is Lane.BULK
        self._limits = limits
        self._max_bytes = limits.bulk_queue_bytes if is_bulk else limits.raft_queue_bytes
        self._max_payload = limits.bulk_payload_bytes if is_bulk else limits.raft_payload_bytes
        self._heartbeats: deque[bytes] = deque()
        self._payloads: deque[bytes] = deque()
        self.queued_bytes = 0
        self.dropped = 0
        self.full = False
        """Whether the queue has overflowed and not yet drained to half its capacity."""

    def __len__(self) -> int:
        """Return the number of queued payloads."""
        return len(self._heartbeats) + len(self._payloads)

    def put(self, payload: bytes, kind: PayloadKind) -> bool:
        """Queue ``payload``, or return False if the queue is full.

        The last accepted payload may exceed the queue's capacity. Otherwise a steady flow of small payloads could
        starve large ones.

        Raises:
            ValueError: The payload exceeds the size limit for its kind.
        """
        self.check_size(payload, kind)
        if kind is PayloadKind.HEARTBEAT:
            if len(self._heartbeats) == self._limits.heartbeats:
                self.queued_bytes -= len(self._heartbeats.popleft())
                self.dropped += 1
            self._heartbeats.append(payload)
        else:
            is_at_capacity = self.queued_bytes >= self._max_bytes or len(self) >= self._limits.queue_payloads
            self.full = self.full or (is_at_capacity and len(self._payloads) > 0)
            if self.full:
                self.dropped += 1
                return False
            self._payloads.append(payload)
        self.queued_bytes += len(payload)
        return True

    def check_size(self, payload: bytes, kind: PayloadKind) -> None:
        """Raise ValueError if the payload exceeds the size limit for its kind, which is a bug in the caller."""
        max_bytes = self._limits.heartbeat_bytes if kind is PayloadKind.HEARTBEAT else self._max_payload
        if len(payload) > max_bytes:
            raise ValueError(f"{kind.value} payload of {len(payload)} bytes exceeds the limit of {max_bytes} bytes")

    def pop_batch(self) -> list[bytes]:
        """Remove and return the next batch, in send order. The batch is empty if the queue is."""
        limits, payloads = self._limits, self._payloads
        batch = list(self._heartbeats)
        remaining_bytes = (limits.urgent_bytes if batch else limits.batch_bytes) - sum(map(len, batch))
        self._heartbeats.clear()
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
        self._heartbeats.clear()
        self._payloads.clear()
        self.queued_bytes = 0
        self.full = False
