"""Updates in whatever order they come, and what one document lacks of another. Nothing else here knows pycrdt's faults.

Of updates in any order, half the documents lacked something (pycrdt 0.14): what cannot be placed yet is never left to
the document, but merged with what comes next.
"""

from collections.abc import Sequence
from typing import Any

from pycrdt import Doc, Transaction, get_update, merge_updates

from durable_streams_client._internal.lib0 import read_number

NOTHING = b"\0\0"
"""Neither writing nor deletions."""
OTHERS = "durable-streams"
"""The origin of what others wrote: so that nobody undoes it with what is his own."""
AT_A_TIME = 100
"""To merge takes the square of how many there are."""


class Placing:
    """Gives a document what others wrote, in whatever order that comes."""

    def __init__(self, doc: Doc[Any]) -> None:
        self._doc = doc
        self._left = b""
        """What lacks an earlier update, so far."""

    def place(self, updates: Sequence[bytes]) -> None:
        """Raises ValueError: one of them cannot be read."""
        if not updates:
            return
        update = joined([self._left, *updates] if self._left else updates)
        try:
            with self._transaction():
                self._doc.apply_update(update)
        finally:  # Also when a callback raised, to which the document is shown when it has changed.
            state = self._doc.get_state()
            left = get_update(update, state)
            self._left = left if _says_more(left, state) else b""

    def _transaction(self) -> Transaction:
        try:
            return self._doc.transaction(origin=OTHERS)
        except RuntimeError:  # The user has one open: it is part of that.
            return self._doc.transaction()


def missing(doc: Doc[Any], other: Doc[Any]) -> bytes | None:
    """What another document lacks of this one; None: nothing."""
    state = other.get_state()
    left = get_update(doc.get_update(), state)
    # Deletions are always among it: that they are the same is all that can be seen.
    return None if left in (NOTHING, get_update(other.get_update(), state)) else left


def joined(updates: Sequence[bytes]) -> bytes:
    """One update that has all of these, as they are."""
    while len(updates) > 1:
        groups = [updates[at : at + AT_A_TIME] for at in range(0, len(updates), AT_A_TIME)]
        updates = [merge_updates(*group) for group in groups]
    return updates[0]


def _clocks(state: bytes) -> dict[int, int]:
    """How much of what each client wrote is in a document, from its state vector."""
    count, at = read_number(state, 0)
    clocks = {}
    for _ in range(count):
        client, at = read_number(state, at)
        clocks[client], at = read_number(state, at)
    return clocks


def _says_more(left: bytes, state: bytes) -> bool:
    """Whether what is left of an update, for a document in this state, is more than deletions that it did.

    The first number says how many clients' writing is left. If there is none, only deletions follow: of each client
    so many ranges, and what is deleted may not have been written yet.
    """
    if left == NOTHING:
        return False
    clients, at = read_number(left, 0)
    if clients:
        return True
    clocks = _clocks(state)
    clients, at = read_number(left, at)
    for _ in range(clients):
        client, at = read_number(left, at)
        ranges, at = read_number(left, at)
        for _ in range(ranges):
            clock, at = read_number(left, at)
            length, at = read_number(left, at)
            if clock + length > clocks.get(client, 0):
                return True
    return False
