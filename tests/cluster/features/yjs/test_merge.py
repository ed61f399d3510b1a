"""Tests that merging any updates, in any order, preserves the document."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from pycrdt import Doc, get_update

from durable_streams_client.yjs.updates import joined
from durable_streams_cluster.features.yjs import merge as merging
from durable_streams_cluster.features.yjs.update_codec import DELETED, TEXT, Piece, read
from tests.client.yjs.test_updates import placed
from tests.client.yjs.writers import Writer, seen, written


def merge(updates: Sequence[bytes]) -> bytes:
    (merged,) = merging.merge(updates, 1 << 20)
    return merged


@pytest.mark.parametrize("rng_seed", range(40))
def test_merged_in_parts_with_gaps_between(rng_seed: int) -> None:
    updates, wanted = written(rng_seed)
    rng = Random(rng_seed)
    rng.shuffle(updates)
    first, second = sorted(rng.randrange(1, len(updates) + 1) for _ in range(2))
    merged = merge(updates[:first])
    merged = merge([merged, *updates[rng.randrange(first + 1) : second]])  # The overlap adds duplicates.
    assert seen(placed([merged, *updates[second:]])) == wanted
    assert seen(placed([merged], *([each] for each in updates[second:]))) == wanted


def test_what_nobody_has_missed_is_written_down_shortest() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for _ in range(200):
        writer.text += "a"
    del writer.text[10:190]
    assert len(merge(updates)) < 60 < len(joined(updates)) < sum(map(len, updates))


def test_a_deletion_of_what_has_not_come_yet_is_kept() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    writer.text += "abc"
    del writer.text[0:2]
    writer.map["x"] = 1
    insertion, deletion, other = updates
    assert seen(placed([merge([deletion])], [insertion]))[0] == "c"
    assert seen(placed([merge([merge([deletion, other])])], [insertion])) == ("c", {"x": 1}, [])


def test_half_an_emoji() -> None:
    """As in a browser, each half of a split surrogate pair becomes a replacement character."""
    whole = b"\1\1\5\0\4\1\1a\6a\xf0\x9f\x98\x80b\0"
    second_half_gone = b"\0\1\5\1\2\1"
    (first, gone, last, _) = read(merge([whole, second_half_gone]))
    assert isinstance(first, Piece)
    assert isinstance(gone, Piece)
    assert isinstance(last, Piece)
    assert (first.content, gone.kind, last.content) == ("a\ufffd", DELETED, "b")


def test_of_what_comes_twice_the_first_counts() -> None:
    def piece(clock: int, text: str, origin: bool = False) -> bytes:
        head = bytes([0x84, 5, clock - 1]) if origin else b"\4\1\1a"
        return bytes([1, 1, 5, clock]) + head + bytes([len(text)]) + text.encode() + b"\0"

    merged = merge([piece(0, "abc"), piece(6, "ghi", True), piece(2, "XdefXX", True), piece(1, "XX", True)])
    assert list(read(merged)) == [Piece(5, 0, 9, TEXT, "abcdefghi", within=b"\1\1a")]


def test_what_is_missing_may_still_come() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for each in "abc":
        writer.text += each
    merged = merge([updates[2], updates[0]])
    assert seen(placed([merged], [updates[1]]))[0] == "abc"
    assert merge([merged, updates[1]]) == merge(updates)


def test_values_of_a_key_stay_apart() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    writer.map["a"] = 1
    writer.map["a"] = 2
    (*pieces, _) = read(merge(updates))
    assert [each.size for each in pieces] == [1, 1]


@pytest.mark.parametrize("rng_seed", range(20))
def test_of_several_each_can_be_read_at_once(rng_seed: int) -> None:
    updates, wanted = written(rng_seed, 200)
    parts = merging.merge(updates, 50)
    doc: Doc[Any] = Doc()
    for each in parts:
        doc.apply_update(each)
        assert get_update(each, doc.get_state())[0] == 0, "no item depends on a later update"
    assert seen(doc) == wanted
    assert len(parts) > 1 or len(parts[0]) < 150
    assert merge(parts) == merge(updates)


def test_formatted_text_is_one_update() -> None:
    """If it were split, a browser could see two marks without the text between them and delete them for all."""
    updates = list[bytes]()
    writer = Writer(1, updates)
    for _ in range(20):
        writer.text.insert(0, "some more text")
        writer.map["a"] = "some value"
    assert len(merging.merge(updates, 50)) > 1
    writer.text.format(3, 5, {"bold": True})
    assert len(merging.merge(updates, 50)) == 1
