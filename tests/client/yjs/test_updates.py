"""Updates produce the same document regardless of their order and of how they are merged."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from pycrdt import Doc, Text

from durable_streams_client.yjs import updates as updates_module
from durable_streams_client.yjs.updates import Placing, joined, missing
from tests.client.yjs.writers import Writer, seen, written

NUMBERS = range(40)


def placed(*parts: Sequence[bytes]) -> Doc[Any]:
    doc: Doc[Any] = Doc()
    placing = Placing(doc)
    for updates in parts:
        placing.place(updates)
    return doc


@pytest.mark.parametrize("case", NUMBERS)
def test_placed_one_by_one_in_any_order(case: int) -> None:
    updates, wanted = written(case)
    Random(case).shuffle(updates)
    assert seen(placed(*([each] for each in updates))) == wanted


def test_joining_goes_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updates_module, "AT_A_TIME", 3)
    updates, wanted = written(7)
    assert seen(placed([joined(updates)])) == wanted


def test_what_another_document_lacks() -> None:
    updates = list[bytes]()
    mine, theirs = Writer(1, updates), Writer(2, [])
    assert missing(mine.doc, theirs.doc) is None
    mine.text += "abc"
    theirs.hear(updates)
    assert missing(mine.doc, theirs.doc) is None
    del mine.text[0:1]
    lacks = missing(mine.doc, theirs.doc)
    assert lacks is not None
    theirs.hear([lacks])
    assert seen(theirs.doc) == seen(mine.doc)
    assert missing(mine.doc, theirs.doc) is None
    theirs.doc.get("text", type=Text).insert(0, "more")
    assert missing(mine.doc, theirs.doc) is None, "the remote document is ahead, so it lacks nothing"
