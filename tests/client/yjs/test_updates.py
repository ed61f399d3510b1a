"""Updates produce the same document regardless of their order and of how they are merged."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from pycrdt import Doc, Text

from durable_streams_client.yjs import updates as updates_module
from durable_streams_client.yjs.updates import UpdateApplier, diff_update, merge_all
from tests.client.yjs.writers import Writer, contents, generate_updates

CASES = range(40)


def apply_batches(*batches: Sequence[bytes]) -> Doc[Any]:
    doc: Doc[Any] = Doc()
    applier = UpdateApplier(doc)
    for updates in batches:
        applier.apply(updates)
    return doc


@pytest.mark.parametrize("case", CASES)
def test_applies_updates_in_any_order(case: int) -> None:
    updates, expected = generate_updates(case)
    Random(case).shuffle(updates)
    assert contents(apply_batches(*([update] for update in updates))) == expected


def test_merges_in_several_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updates_module, "MERGE_BATCH_SIZE", 3)
    updates, expected = generate_updates(7)
    assert contents(apply_batches([merge_all(updates)])) == expected


def test_diff_contains_missing_changes() -> None:
    updates = list[bytes]()
    local = Writer(1, updates)
    remote = Writer(2, [])
    assert diff_update(local.doc, remote.doc) is None
    local.text += "abc"
    remote.apply(updates)
    assert diff_update(local.doc, remote.doc) is None
    del local.text[0:1]
    diff = diff_update(local.doc, remote.doc)
    assert diff is not None
    remote.apply([diff])
    assert contents(remote.doc) == contents(local.doc)
    assert diff_update(local.doc, remote.doc) is None
    remote.doc.get("text", type=Text).insert(0, "more")
    assert diff_update(local.doc, remote.doc) is None, "the remote document is ahead, so it lacks nothing"
