"""The key schema: keys sort like their components, can be decoded again, and never collide."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage import keys
from durable_streams_proto import slots

U64 = st.integers(0, keys.MAX_U64)
U32 = st.integers(0, 2**32 - 1)
SLOT = st.integers(0, slots.DIRECTORY_SLOT)
STREAM_ID = st.integers(1, keys.MAX_U64 - 1)
PATH = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=8)
PRODUCER = st.text(st.characters(max_codepoint=255), min_size=1, max_size=4)
STREAM = st.tuples(SLOT, U32, STREAM_ID)


def describe_key(kind: str, key: bytes, *parts: object) -> tuple[str, bytes, tuple[object, ...]]:
    return kind, key, parts


DATA_KEYS = st.one_of(
    st.just(describe_key("group", keys.APPLIED_STATE)),
    st.builds(lambda p, e: describe_key("listing", keys.listing(p, e), p, e), PATH, U32),
    st.builds(lambda s, e, p: describe_key("path", keys.path(s, e, p), s, e, p), SLOT, U32, PATH),
    st.builds(lambda s: describe_key("meta", keys.meta(*s), s), STREAM),
    st.builds(lambda s, p: describe_key("producer", keys.producer(*s, p), s, p), STREAM, PRODUCER),
    st.builds(lambda s, upto, i: describe_key("fork", keys.fork_point(*s, upto, i), s, upto, i), STREAM, U64, U64),
    st.builds(lambda s, end: describe_key("record", keys.record(*s, end), s, end), STREAM, U64),
    st.builds(lambda e, o: describe_key("account", keys.usage(e, o), e, o), U32, PRODUCER),
    st.builds(
        lambda w, due_ms, s: describe_key("due", keys.expiry(w, due_ms, *s), w, due_ms, s), st.booleans(), U64, STREAM
    ),
)
LOG_KEYS = st.one_of(
    st.builds(lambda i: describe_key("entry", keys.entry(i), i), U64),
    st.just(describe_key("hard state", keys.HARD_STATE)),
)


@pytest.mark.parametrize("family", [DATA_KEYS, LOG_KEYS], ids=["data", "log"])
def test_keys_never_collide(family: st.SearchStrategy[tuple[str, bytes, tuple[object, ...]]]) -> None:
    @given(family, family)
    def check_distinct(
        one: tuple[str, bytes, tuple[object, ...]], other: tuple[str, bytes, tuple[object, ...]]
    ) -> None:
        assert (one[1] == other[1]) == (one == other)

    check_distinct()


@given(U64, U64)
def test_entries_sort_by_index(index: int, other_index: int) -> None:
    one = keys.entry(index)
    other = keys.entry(other_index)
    assert (one < other) == (index < (other_index))
    assert keys.entry_index(one) == index


@given(STREAM, U64, U64)
def test_records_sort_by_end_position(stream: tuple[int, int, int], end: int, other: int) -> None:
    assert (keys.record(*stream, end) < keys.record(*stream, other)) == (end < other)
    assert keys.record_end(keys.record(*stream, end)) == end


@given(STREAM, U64, PRODUCER)
def test_record_range_contains_only_records(stream: tuple[int, int, int], end: int, producer: str) -> None:
    low = keys.record(*stream, 0)
    high = keys.records_end(*stream)
    assert low <= keys.record(*stream, end) < high
    assert not low <= keys.meta(*stream) < high
    assert not low <= keys.producer(*stream, producer) < high


@given(STREAM, STREAM, U64, PRODUCER, PATH)
def test_stream_range_contains_exactly_its_keys(
    stream: tuple[int, int, int], other: tuple[int, int, int], end: int, producer: str, path: str
) -> None:
    low, high = keys.stream_range(*stream)
    for candidate in {stream, other}:
        for key in (keys.meta(*candidate), keys.record(*candidate, end), keys.producer(*candidate, producer)):
            assert (low <= key < high) == (candidate == stream)
        assert not low <= keys.path(candidate[0], candidate[1], path) < high
        assert not low <= keys.expiry(True, end, *candidate) < high
        assert not low <= keys.listing(path, candidate[1]) < high


@given(st.booleans(), U64, U64, STREAM)
def test_expiry_range_contains_exactly_due_entries(
    wall: bool, due_ms: int, until: int, stream: tuple[int, int, int]
) -> None:
    low, high = keys.expiry_range(wall, until)
    if until < keys.MAX_U64:
        assert (low <= keys.expiry(wall, due_ms, *stream) < high) == (due_ms <= until)
    assert not low <= keys.expiry(not wall, due_ms, *stream) < high
    assert keys.parse_expiry(keys.expiry(wall, due_ms, *stream)) == (due_ms, stream[0], stream[2])


@given(st.booleans(), U64, U64, STREAM, STREAM)
def test_expiry_index_sorts_by_time(
    wall: bool, due_ms: int, other_due_ms: int, stream: tuple[int, int, int], other: tuple[int, int, int]
) -> None:
    if due_ms < other_due_ms:
        assert keys.expiry(wall, due_ms, *stream) < keys.expiry(wall, other_due_ms, *other)


@given(PATH, PATH, U32, U32)
def test_listing_sorts_by_path(path: str, other: str, epoch: int, other_epoch: int) -> None:
    if path.encode() < other.encode():
        assert keys.listing(path, epoch) < keys.listing(other, other_epoch)


@given(STREAM_ID, SLOT)
def test_value_encodings(number: int, slot: int) -> None:
    assert keys.decode_stream_id(keys.encode_stream_id(number)) == number
    assert keys.listing_value(slot, number) == slot.to_bytes(2, "big") + number.to_bytes(8, "big")


def test_keys_match_golden_bytes() -> None:
    """Changing these bytes changes the on-disk format."""
    actual = {
        "entry": keys.entry(2),
        "hard state": keys.HARD_STATE,
        "group": keys.APPLIED_STATE,
        "listing": keys.listing("a/b", 3),
        "path": keys.path(5, 3, "a/b"),
        "meta": keys.meta(5, 3, 7),
        "producer": keys.producer(5, 3, 7, "p"),
        "fork point": keys.fork_point(5, 3, 7, 9, 8),
        "record": keys.record(5, 3, 7, 9),
        "final message": keys.final_message(5, 3, 7, "p"),
        "lease": keys.lease(5, 3, 7, "p"),
        "intent": keys.intent(5, 3, "a/b"),
        "intent request": keys.intent_request(5, 3, 7),
        "outbox": keys.queued_unpin(5, 3, 7),
        "pin": keys.pin(5, 3, 7),
        "audit": keys.audit(11, 5, 3, 7),
        "ttl": keys.expiry(False, 11, 5, 3, 7),
        "wall": keys.expiry(True, 11, 5, 3, 7),
    }
    stream = "530005000000030000000000000007"
    assert {kind: key.hex() for kind, key in actual.items()} == {
        "entry": "450000000000000002",
        "hard state": "48",
        "group": "47",
        "listing": "4c612f620000000003",
        "path": "530005000000030000000000000000612f62",
        "meta": stream + "4d",
        "producer": stream + "5070",
        "fork point": stream + "5100000000000000090000000000000008",
        "record": stream + "520000000000000009",
        "final message": stream + "4f70",
        "lease": "54000000030005000000000000000770",
        "intent": "46000000030005612f62",
        "intent request": "4a0000000300050000000000000007",
        "outbox": "550000000300050000000000000007",
        "pin": "500000000300050000000000000007",
        "audit": "5100000003000000000000000b00050000000000000007",
        "ttl": "58000000000000000b0005000000030000000000000007",
        "wall": "57000000000000000b0005000000030000000000000007",
    }


@pytest.mark.parametrize(
    "read",
    [keys.entry_index, keys.record_end, keys.decode_stream_id, keys.parse_expiry, keys.parse_listing, keys.decode_path],
)
@pytest.mark.parametrize("malformed", [b"\xff", b"S\xff\0", b"L\xff\0\0\0\0\0"])
def test_rejects_malformed_key(read: Callable[[bytes], object], malformed: bytes) -> None:
    with pytest.raises(CorruptData):
        read(malformed)
