"""A channel for links in memory, with faults."""

import asyncio
from collections import deque

from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Receiver


class MemoryChannel:
    """One end of a memory pipe.

    Attributes:
        delay_s: The latency of the frames that this end sends.
        bytes_per_s: The bandwidth for the frames that this end sends, or None if it is unlimited.
        sent_frames: The number of frames that this end has sent.
    """

    def __init__(self) -> None:
        self.other: MemoryChannel
        self.delay_s = 0.0
        self.bytes_per_s: float | None = None
        self.sent_frames = 0
        self.is_closed = False
        self._receiver: Receiver | None = None
        self._inbox: deque[tuple[float, bytes | None]] = deque()
        """The arrival time of each incoming frame. None is the end of the channel."""
        self._busy_until_s = 0.0
        self._is_frozen = False
        self._delivery: asyncio.Handle | None = None

    def start(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._schedule_delivery()

    def send(self, frame: bytes) -> None:
        assert len(frame) <= MAX_FRAME_BYTES
        if not self.is_closed:
            self.sent_frames += 1
            self._transmit(frame)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._transmit(None)

    def freeze(self) -> None:
        """Hold back the frames in both directions, as a partition or a paused process does."""
        self._is_frozen = self.other._is_frozen = True

    def thaw(self) -> None:
        """Undo ``freeze``."""
        for end in (self, self.other):
            end._is_frozen = False
            end._schedule_delivery()

    def sever(self) -> None:
        """Reset the connection, which loses the frames in transit."""
        for end in (self, self.other):
            end._inbox = deque([(0.0, None)])
            end.is_closed = True
            if end._delivery is not None:
                end._delivery.cancel()
                end._delivery = None
        self.thaw()

    def _transmit(self, frame: bytes | None) -> None:
        self._busy_until_s = max(self._busy_until_s, asyncio.get_running_loop().time())
        if frame is not None and self.bytes_per_s is not None:
            self._busy_until_s += len(frame) / self.bytes_per_s
        self.other._inbox.append((self._busy_until_s + self.delay_s, frame))
        self.other._schedule_delivery()

    def _schedule_delivery(self) -> None:
        if self._delivery is None and self._inbox and self._receiver is not None:
            loop = asyncio.get_running_loop()
            arrival_s = self._inbox[0][0]
            is_due = arrival_s <= loop.time()
            self._delivery = loop.call_soon(self._deliver) if is_due else loop.call_at(arrival_s, self._deliver)

    def _deliver(self) -> None:
        self._delivery = None
        due_s = max(self._inbox[0][0], asyncio.get_running_loop().time()) if self._inbox else 0.0
        while self._inbox and self._inbox[0][0] <= due_s and self._receiver is not None and not self._is_frozen:
            frame = self._inbox.popleft()[1]
            if frame is not None:
                self._receiver.on_frame(frame)
            else:
                receiver = self._receiver
                self._receiver = None
                self.is_closed = True
                receiver.on_closed("connection closed")
        if not self._is_frozen:
            self._schedule_delivery()


def memory_pipe() -> tuple[MemoryChannel, MemoryChannel]:
    """Return the two ends of a new pipe."""
    one = MemoryChannel()
    other = MemoryChannel()
    one.other = other
    other.other = one
    return one, other
