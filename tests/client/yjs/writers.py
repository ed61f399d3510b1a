"""Generators of Yjs updates from concurrent writers that synchronize only occasionally."""

from collections.abc import Sequence
from random import Random
from typing import Any

from pycrdt import Array, Doc, Map, Text, TransactionEvent

Contents = tuple[str, dict[str, Any], list[Any]]


class Writer:
    """One client's replica of the document."""

    def __init__(self, client_id: int, updates: list[bytes]) -> None:
        """Create an empty replica that appends each local update to ``updates``."""
        self.doc: Doc[Any] = Doc(client_id=client_id)
        self.text = self.doc.get("text", type=Text)
        self.map = self.doc.get("map", type=Map)
        self.list = self.doc.get("list", type=Array)
        self._updates = updates
        self._is_applying_remote = False
        self._subscription = self.doc.observe(self._on_update)

    def _on_update(self, event: TransactionEvent) -> None:
        if not self._is_applying_remote:
            self._updates.append(event.update)

    def apply(self, updates: Sequence[bytes]) -> None:
        """Apply remote updates."""
        self._is_applying_remote = True
        for update in updates:
            self.doc.apply_update(update)
        self._is_applying_remote = False

    def edit_randomly(self, rng: Random) -> None:
        """Make one random edit."""
        size = len(str(self.text))
        match rng.randrange(6):
            case 0 | 1:
                self.text.insert(rng.randrange(size + 1), rng.choice(["ab", "c", "def"]))
            case 2 if size > 2:
                start = rng.randrange(size - 1)
                del self.text[start : start + rng.choice([1, 2])]
            case 3:
                self.map[str(rng.randrange(3))] = rng.randrange(9)
            case 4 if len(self.list) > 0:
                del self.list[rng.randrange(len(self.list))]
            case _:
                self.list.append(rng.randrange(9))


def contents(doc: Doc[Any]) -> Contents:
    """Return the visible contents of a document."""
    text = doc.get("text", type=Text)
    mapping = doc.get("map", type=Map)
    array = doc.get("list", type=Array)
    return str(text), dict(mapping.to_py() or {}), list(array.to_py() or [])


def generate_updates(seed: int, steps: int = 60) -> tuple[list[bytes], Contents]:
    """Simulate three writers. Return their updates in creation order, and the resulting contents."""
    rng = Random(seed)
    updates = list[bytes]()
    writers = [Writer(client_id, updates) for client_id in (1, 2, 3)]
    for _ in range(rng.randrange(5, steps)):
        writer = rng.choice(writers)
        if rng.random() < 0.85:
            writer.edit_randomly(rng)
        else:
            writer.apply([rng.choice(writers).doc.get_update()])
    merged = Writer(4, [])
    merged.apply(updates)
    return updates, contents(merged.doc)
