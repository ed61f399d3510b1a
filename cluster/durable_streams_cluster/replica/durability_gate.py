"""Withholding of messages until the state that they promise is durable."""

from collections import deque

from durable_streams_cluster.replica.messages import Envelope


class DurabilityGate:
    """Queue of votes and acknowledgements that wait for the fsync of their Ready."""

    def __init__(self) -> None:
        self._held: deque[tuple[int, list[Envelope]]] = deque()
        self._released: list[Envelope] = []

    def hold(self, ready_seq: int, messages: list[Envelope]) -> None:
        """Hold messages until this Ready is durable. Sequence numbers must not decrease between calls."""
        self._held.append((ready_seq, messages))

    def release(self, ready_seq: int) -> None:
        """Release the messages of all Readys up to this one."""
        while self._held and self._held[0][0] <= ready_seq:
            self._released += self._held.popleft()[1]

    def take_released(self) -> list[Envelope]:
        """Remove and return the messages that may be sent."""
        released = self._released
        self._released = []
        return released
