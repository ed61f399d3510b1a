"""Out-of-order application of Yjs updates, and document diffs. All pycrdt workarounds are in this module.

With pycrdt 0.14, applying updates in random order left half of the test documents incomplete. An update with missing
dependencies is therefore never left pending inside the document. It is kept here and merged with the next updates.
"""

from collections.abc import Sequence
from itertools import batched
from typing import Any

from pycrdt import Doc, Transaction, get_update, merge_updates

from durable_streams_proto.lib0 import decode_varint

EMPTY_UPDATE = b"\0\0"
"""An update without insertions or deletions."""
REMOTE_ORIGIN = "durable-streams"
"""The transaction origin of remote updates, which keeps them out of the local undo history."""
MERGE_BATCH_SIZE = 100
"""The number of updates per merge call. The cost of a call is quadratic in that number."""


class UpdateApplier:
    """A helper that applies remote updates to a document, in whatever order they arrive."""

    def __init__(self, doc: Doc[Any]) -> None:
        self._doc = doc
        self._pending = b""
        """The merged updates that still depend on a missing earlier update."""

    def apply(self, updates: Sequence[bytes]) -> None:
        """Apply updates together with the pending ones. Raises ValueError if an update cannot be decoded."""
        if not updates:
            return
        update = merge_all([self._pending, *updates] if self._pending else updates)
        try:
            with self._transaction():
                self._doc.apply_update(update)
        finally:  # This must also run if an observer raised, because the document has already changed by then.
            state = self._doc.get_state()
            diff = get_update(update, state)
            self._pending = diff if _has_pending_changes(diff, state) else b""

    def _transaction(self) -> Transaction:
        try:
            return self._doc.transaction(origin=REMOTE_ORIGIN)
        except RuntimeError:  # The application has a transaction open, so join it.
            return self._doc.transaction()


def diff_update(doc: Doc[Any], other: Doc[Any]) -> bytes | None:
    """Return an update with the changes of ``doc`` that ``other`` lacks, or None if there are none."""
    state = other.get_state()
    diff = get_update(doc.get_update(), state)
    # A diff always includes the whole delete set, so compare it with the delete set of `other`.
    return None if diff in (EMPTY_UPDATE, get_update(other.get_update(), state)) else diff


def merge_all(updates: Sequence[bytes]) -> bytes:
    """Merge updates into one, without applying them to a document."""
    while len(updates) > 1:
        updates = [merge_updates(*group) for group in batched(updates, MERGE_BATCH_SIZE, strict=False)]
    return updates[0]


def _decode_state_vector(state: bytes) -> dict[int, int]:
    """Decode a state vector to the clock of each client."""
    count, position = decode_varint(state, 0)
    clocks = {}
    for _ in range(count):
        client, position = decode_varint(state, position)
        clocks[client], position = decode_varint(state, position)
    return clocks


def _has_pending_changes(diff: bytes, state: bytes) -> bool:
    """Return whether ``diff`` has changes that a document with state vector ``state`` could not apply.

    The first varint is the number of clients with insertions in the diff. If it is zero, only the delete set follows,
    as a list of ranges per client. A range is pending if it extends past the client's clock, because the deleted
    content has not arrived yet.
    """
    if diff == EMPTY_UPDATE:
        return False
    clients, position = decode_varint(diff, 0)
    if clients:
        return True
    clocks = _decode_state_vector(state)
    clients, position = decode_varint(diff, position)
    for _ in range(clients):
        client, position = decode_varint(diff, position)
        ranges, position = decode_varint(diff, position)
        for _ in range(ranges):
            clock, position = decode_varint(diff, position)
            length, position = decode_varint(diff, position)
            if clock + length > clocks.get(client, 0):
                return True
    return False
