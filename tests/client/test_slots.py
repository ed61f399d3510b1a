"""The mapping from paths to slots and shards, which the SDK shares with the server."""

from collections import Counter

import pytest

from durable_streams_proto import slots
from durable_streams_proto.slots import SLOTS, SlotMap, SlotRange, routing_key, slot_of


@pytest.mark.parametrize(("path", "slot"), [("s", 0x2EDE), ("a/b", 0xFA0), ("j", 0x2008), ("a/b/-/c", 0xFA0)])
def test_slot_of_path_is_stable(path: str, slot: int) -> None:
    assert slot_of(path) == slot, "existing data is stored under this slot"


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("chats/42", "chats/42"),
        ("chats/42/-/draft", "chats/42"),
        ("chats/42/-", "chats/42"),
        ("a/-/b/-/c", "a"),
        ("-/a", ""),
        ("a/--/b-/-c", "a/--/b-/-c"),
    ],
)
def test_routing_key_ends_before_first_dash_segment(path: str, key: str) -> None:
    assert routing_key(path) == key


@pytest.mark.parametrize("path", [slots.DIRECTORY_STREAM, slots.SIGNING_KEY_STREAM, slots.REVOCATION_STREAM])
def test_deployment_streams_are_on_shard_zero(path: str) -> None:
    assert slot_of(path) == slots.DIRECTORY_SLOT
    assert SlotMap.even(7).shard_of(path) == 0


@pytest.mark.parametrize("shard_count", [1, 3, slots.MAX_SHARDS])
def test_even_map_divides_slots_evenly(shard_count: int) -> None:
    slot_map = SlotMap.even(shard_count)
    sizes = Counter(map(slot_map.shard_of_slot, range(SLOTS)))
    assert slot_map.shard_count == len(sizes) == shard_count
    assert max(sizes.values()) - min(sizes.values()) <= 1
    assert SlotMap(slot_map.ranges) == slot_map


@pytest.mark.parametrize(
    "ranges",
    [[], [(0, 5, 0)], [(0, 5, 0), (6, SLOTS, 1)], [(0, 5, 0), (4, SLOTS, 1)], [(0, SLOTS, slots.MAX_SHARDS)]],
)
def test_rejects_invalid_ranges(ranges: list[tuple[int, int, int]]) -> None:
    with pytest.raises(ValueError, match="must"):
        SlotMap(SlotRange(*fields) for fields in ranges)
