"""Generators of Yjs updates from concurrent writers that synchronize only occasionally."""

from collections.abc import Sequence
from random import Random
from typing import Any

from pycrdt import Array, Doc, Map, Text, TransactionEvent

Seen = tuple[str, dict[str, Any], list[Any]]


class Writer:
    """One client's replica of the document."""

    def __init__(self, client: int, told: list[bytes]) -> None:
        """Create an empty replica that appends each local update to ``told``."""
        self.doc: Doc[Any] = Doc(client_id=client)
        self.text = self.doc.get("text", type=Text)
        self.map = self.doc.get("map", type=Map)
        self.list = self.doc.get("list", type=Array)
        self._told = told
        self._hears = False
        self._watching = self.doc.observe(self._changed)

    def _changed(self, event: TransactionEvent) -> None:
        if not self._hears:
            self._told.append(event.update)

    def hear(self, updates: Sequence[bytes]) -> None:
        """Apply remote updates."""
        self._hears = True
        for each in updates:
            self.doc.apply_update(each)
        self._hears = False

    def write(self, rng: Random) -> None:
        """Make one random edit."""
        size = len(str(self.text))
        match rng.randrange(6):
            case 0 | 1:
                self.text.insert(rng.randrange(size + 1), rng.choice(["ab", "c", "def"]))
            case 2 if size > 2:
                at = rng.randrange(size - 1)
                del self.text[at : at + rng.choice([1, 2])]
            case 3:
                self.map[str(rng.randrange(3))] = rng.randrange(9)
            case 4 if len(self.list) > 0:
                del self.list[rng.randrange(len(self.list))]
            case _:
                self.list.append(rng.randrange(9))


def seen(doc: Doc[Any]) -> Seen:
    """Return the visible contents of a document."""
    text, made, each = doc.get("text", type=Text), doc.get("map", type=Map), doc.get("list", type=Array)
    return str(text), dict(made.to_py() or {}), list(each.to_py() or [])


def written(seed: int, steps: int = 60) -> tuple[list[bytes], Seen]:
    """Simulate three writers. Return their updates in creation order, and the resulting contents."""
    rng, updates = Random(seed), list[bytes]()
    writers = [Writer(client, updates) for client in (1, 2, 3)]
    for _ in range(rng.randrange(5, steps)):
        writer = rng.choice(writers)
        if rng.random() < 0.85:
            writer.write(rng)
        else:
            writer.hear([rng.choice(writers).doc.get_update()])
    last = Writer(4, [])
    last.hear(updates)
    return updates, seen(last.doc)
