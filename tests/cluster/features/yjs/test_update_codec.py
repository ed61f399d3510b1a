"""Tests that the codec accepts the updates that browsers can decode, and rejects the others."""

import pytest

from durable_streams_cluster.features.yjs.update_codec import (
    MAX_DEPTH,
    MAX_SAFE_INTEGER,
    TEXT,
    DeletedRange,
    Item,
    decode_update,
    encode_item,
    validate_updates,
)
from durable_streams_proto.lib0 import encode_varint as var_uint
from tests.client.yjs.writers import generate_updates

ROOT_PARENT = b"\1\1a"
"""Encoded parent info for the root type named ``a``."""


def make_update(*items: bytes, client: int = 5, deleted: bytes = b"\0") -> bytes:
    return b"\1" + var_uint(len(items)) + var_uint(client) + b"\0" + b"".join(items) + deleted


def test_decodes_items_and_deleted_ranges() -> None:
    encoded = make_update(b"\4" + ROOT_PARENT + b"\6a" + "😀".encode() + b"b", b"\x84\5\3\1c", deleted=b"\1\5\1\1\2")
    first, second, deleted = decode_update(encoded)
    assert first == Item(5, 0, 4, TEXT, "a😀b", parent_info=ROOT_PARENT)
    assert second == Item(5, 4, 1, TEXT, "c", origin=(5, 3))
    assert deleted == DeletedRange(5, 1, 2)
    validate_updates([encoded])


@pytest.mark.parametrize("rng_seed", range(5))
def test_items_round_trip(rng_seed: int) -> None:
    for encoded in generate_updates(rng_seed)[0]:
        items = [item for item in decode_update(encoded) if isinstance(item, Item)]
        assert b"".join(map(encode_item, items)) in encoded


@pytest.mark.parametrize(
    "content",
    [
        *(b"\x01\5", b"\x02\2\1" + b"1\x09undefined", b"\x03\2ab", b"\x05\2{}", b"\x06\1b\1" + b"1"),
        *(b"\x07\3\1p", b"\x07\6", b"\x08\1\x75\2\x7f\x76\1\1a\x77\1b", b"\x08\1\x7d\xbf\1", b"\x09\1g\x76\0"),
    ],
)
def test_accepts_every_content_kind(content: bytes) -> None:
    validate_updates([make_update(content[:1] + ROOT_PARENT + content[1:])])


@pytest.mark.parametrize(
    "content",
    [
        *(b"\x01\0", b"\x04\1\xff", b"\x04\x80\x80\x80\x7fa", b"\x02\1\x03NaN", b"\x05\1{", b"\x07\7", b"\x07\x0f"),
        *(b"\x08\1\x73", b"\x08\1\x70", b"\x09\1g\x7f", b"\x0b\1", b"\x1f\1", b"\x08\xff\xff\xff\xff\x0f"),
        *(b"\x08\1\x7d\xff" + b"\xff" * 7 + b"\1", b"\x08\1" + b"\x75\1" * (MAX_DEPTH + 2) + b"\x7e"),
        b"\x05" + var_uint(5_000) + b"[" * 2_500 + b"]" * 2_500,
        # Over the depth limit, although every Python version could parse it.
        b"\x05" + var_uint(8 * 300 + 1) + b'{"a":[' * 300 + b"1" + b"]}" * 300,
    ],
)
def test_rejects_invalid_content(content: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        validate_updates([make_update(content[:1] + ROOT_PARENT + content[1:])])


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"\0",
        make_update(b"\4" + ROOT_PARENT + b"\1a", client=MAX_SAFE_INTEGER + 1),
        make_update(b"\4" + ROOT_PARENT + b"\1a", deleted=b"\1\5\1\0\0"),
        make_update(b"\x84\5\0\1a"),
        make_update(b"\4" + ROOT_PARENT + b"\1a", b"\xc4\5\0\5\1\1a"),
        make_update(b"\7" + ROOT_PARENT + b"\0", *(b"\7\0\5" + var_uint(at) + b"\0" for at in range(MAX_DEPTH + 1))),
        b"\xff\xff\xff\x0f\0",
    ],
)
def test_rejects_invalid_structure(encoded: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        validate_updates([encoded])


TEXT_ITEM = b"\4" + ROOT_PARENT + b"\1a"


@pytest.mark.parametrize(
    ("encoded", "message"),
    [
        pytest.param(make_update(TEXT_ITEM) + make_update(TEXT_ITEM, client=6), "own length prefix", id="two updates"),
        pytest.param(bytes.fromhex("00000105000001040502616101000101000001010000"), "format v1", id="format v2"),
        pytest.param(b"\2\1\5\0" + TEXT_ITEM + b"\1\5\1\x84\5\0\1b\0", "listed twice", id="repeated client"),
        pytest.param(b"\0\2\5\1\0\1\5\1\2\1", "listed twice", id="repeated client in deletions"),
        pytest.param(b"\1\1\5" + var_uint(MAX_SAFE_INTEGER) + TEXT_ITEM + b"\0", "after clock", id="clock overflow"),
        pytest.param(make_update(b"\x2a\1", TEXT_ITEM), ".", id="omitted range with flags"),
    ],
)
def test_rejects_update_that_clients_would_apply_only_in_part(encoded: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        validate_updates([encoded])


def test_siblings_do_not_count_as_nesting() -> None:
    items = [
        b"\7" + ROOT_PARENT + b"\0",
        b"\7\0\5\0\0",
        *(b"\x87\5" + var_uint(clock) + b"\0" for clock in range(1, 2 * MAX_DEPTH)),
    ]
    validate_updates([make_update(*items)])


@pytest.mark.parametrize(
    "updates",
    [
        pytest.param([b"\0\0"] * 101, id="empty updates"),
        pytest.param([make_update(*[b"\0\1"] * 60)] * 2, id="items"),
        pytest.param([b"\0\1\5\x64" + b"\0\1" * 100], id="deletions"),
        pytest.param([make_update(b"\x08" + ROOT_PARENT + b"\1\x75\x64" + b"\x7e" * 100)], id="nested values"),
    ],
)
def test_limits_elements_per_request_but_not_in_stored_updates(
    updates: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    validate_updates(updates)
    monkeypatch.setattr("durable_streams_cluster.features.yjs.update_codec.MAX_ELEMENTS", 100)
    with pytest.raises(ValueError, match="more than 100 updates, items, deletions and values"):
        validate_updates(updates)
    for update in updates:
        list(decode_update(update))
