"""The rule for rejecting writes under overload, modeled on CoDel (RFC 8289).

A write is *late* once it has waited in a backlog for three seconds. If late writes remain each time that the backlog
advances, for two seconds, they are rejected, except those that continue a producer's sequence. Otherwise the backlog
would grow until every write commits only after its client has timed out.

A backlog that does not advance, as in an election or a hung sync, causes no rejections. They would help no other write.
"""

from durable_streams_cluster.streams.commands import Append, WriteCommand

MAX_WAIT_MS = 3_000
STANDING_MS = 2_000


def is_sheddable(command: WriteCommand, wait_ms: int) -> bool:
    """Return whether a standing backlog rejects a write that has waited for ``wait_ms``.

    A producer has a bounded number of batches in flight, so a delay already slows it down. The official
    ``IdempotentProducer`` never resends a rejected batch, and all its later batches then fail too.
    """
    continues_producer = type(command) is Append and command.producer is not None and command.producer.seq > 0
    return wait_ms >= MAX_WAIT_MS and not continues_producer


class LoadShedder:
    """The detector of a standing backlog."""

    def __init__(self) -> None:
        self._late_since_ms: int | None = None

    def reset(self) -> None:
        """Forget that writes were late."""
        self._late_since_ms = None

    def should_shed(self, now_ms: int, oldest_wait_ms: int) -> bool:
        """Return whether to reject the late writes now. Call this each time that the backlog has advanced."""
        if oldest_wait_ms < MAX_WAIT_MS:
            self.reset()
            return False
        if self._late_since_ms is None:
            self._late_since_ms = now_ms
        if now_ms - self._late_since_ms < STANDING_MS:
            return False
        self.reset()
        return True
