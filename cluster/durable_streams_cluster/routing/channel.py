"""The connection that a link runs on. The peer port, a gRPC stream and a memory pipe each implement it."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from durable_streams_cluster.common.limits import KIB

MAX_FRAME_BYTES = 256 * KIB
"""The frame size that every carrier must accept."""


class Receiver(Protocol):
    """The consumer of a channel's frames. Its methods neither block nor raise."""

    def on_frame(self, frame: bytes) -> None:
        """Handle the next frame."""
        ...

    def on_closed(self, reason: str) -> None:
        """Handle the end of the channel. No frame follows."""
        ...


class Channel(Protocol):
    """An authenticated connection that delivers frames in order, without loss, until it closes.

    The link does its own flow control and liveness detection, so a channel needs neither.
    """

    def start(self, receiver: Receiver) -> None:
        """Deliver the incoming frames, including any that have already arrived, to ``receiver``."""
        ...

    def send(self, frame: bytes) -> None:
        """Queue a frame without blocking. Do nothing if the channel is closed."""
        ...

    def close(self) -> None:
        """Send the queued frames if possible, and close the channel. This method is idempotent."""
        ...


Dialer = Callable[[str], Awaitable[Channel]]
"""Opens a channel to an address, or raises ConnectionError. The caller may cancel it."""
