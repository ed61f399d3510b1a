"""Tests that merging any updates, in any order, preserves the document."""

from random import Random

import pytest

from durable_streams_client.yjs.updates import merge_all
from durable_streams_cluster.features.yjs.merge import merge, merge_into_segments
from durable_streams_cluster.features.yjs.update_codec import DELETED, TEXT, Item, decode_update
from tests.client.yjs.test_updates import apply_batches
from tests.client.yjs.writers import Writer, contents, generate_updates


@pytest.mark.parametrize("rng_seed", range(40))
def test_incremental_merge_with_gaps_and_duplicates(rng_seed: int) -> None:
    updates, expected = generate_updates(rng_seed)
    rng = Random(rng_seed)
    rng.shuffle(updates)
    first, second = sorted(rng.randrange(1, len(updates) + 1) for _ in range(2))
    merged = merge(updates[:first])
    merged = merge([merged, *updates[rng.randrange(first + 1) : second]])  # The overlap adds duplicates.
    assert contents(apply_batches([merged, *updates[second:]])) == expected
    assert contents(apply_batches([merged], *([update] for update in updates[second:]))) == expected


def test_merge_joins_items_and_drops_deleted_content() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for _ in range(200):
        writer.text += "a"
    del writer.text[10:190]
    assert len(merge(updates)) < 60 < len(merge_all(updates)) < sum(map(len, updates))


def test_keeps_deletion_of_missing_item() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    writer.text += "abc"
    del writer.text[0:2]
    writer.map["x"] = 1
    insertion, deletion, other = updates
    assert contents(apply_batches([merge([deletion])], [insertion]))[0] == "c"
    assert contents(apply_batches([merge([merge([deletion, other])])], [insertion])) == ("c", {"x": 1}, [])


def test_split_surrogate_pair_becomes_replacement_character() -> None:
    """As in a browser, each half of a split surrogate pair becomes a replacement character."""
    insertion = b"\1\1\5\0\4\1\1a\6a\xf0\x9f\x98\x80b\0"
    delete_low_surrogate = b"\0\1\5\1\2\1"
    (first, tombstone, last, _) = decode_update(merge([insertion, delete_low_surrogate]))
    assert isinstance(first, Item)
    assert isinstance(tombstone, Item)
    assert isinstance(last, Item)
    assert (first.content, tombstone.kind, last.content) == ("a\ufffd", DELETED, "b")


def test_first_of_overlapping_items_wins() -> None:
    def make_update(clock: int, text: str, has_origin: bool = False) -> bytes:
        head = bytes([0x84, 5, clock - 1]) if has_origin else b"\4\1\1a"
        return bytes([1, 1, 5, clock]) + head + bytes([len(text)]) + text.encode() + b"\0"

    merged = merge(
        [make_update(0, "abc"), make_update(6, "ghi", True), make_update(2, "XdefXX", True), make_update(1, "XX", True)]
    )
    assert list(decode_update(merged)) == [Item(5, 0, 9, TEXT, "abcdefghi", parent_info=b"\1\1a")]


def test_gap_can_be_filled_later() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for char in "abc":
        writer.text += char
    merged = merge([updates[2], updates[0]])
    assert contents(apply_batches([merged], [updates[1]]))[0] == "abc"
    assert merge([merged, updates[1]]) == merge(updates)


def test_does_not_join_values_of_map_key() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    writer.map["a"] = 1
    writer.map["a"] = 2
    (*items, _) = decode_update(merge(updates))
    assert [item.length for item in items] == [1, 1]


def test_never_splits_an_update() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    with writer.doc.transaction():
        for _ in range(20):
            writer.text.insert(0, "some more text")
    assert merge_into_segments(updates, max_bytes=50) == updates
    assert merge_into_segments(updates, max_bytes=1 << 20, max_memory_bytes=2_000) == updates


def test_size_limit_applies_to_the_merged_update() -> None:
    updates = list[bytes]()
    writer = Writer(1, updates)
    for _ in range(20):
        writer.text.insert(0, "a" * 100)
    segments = merge_into_segments(updates, max_bytes=500)
    assert max(map(len, segments)) <= 500
    writer.text.clear()
    (merged,) = merge_into_segments([*segments, updates[-1]], max_bytes=500)
    assert b"aaa" not in merged
