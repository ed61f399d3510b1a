"""Tests that the codec accepts the updates that browsers can decode, and rejects the others."""

import pytest

from durable_streams_client._internal.lib0 import number as var_uint
from durable_streams_cluster.features.yjs.update_codec import DEEPEST, MOST, TEXT, Piece, Range, check, read, write
from tests.client.yjs.writers import written

TOP = b"\1\1a"
"""Encoded parent info for the root type named ``a``."""


def update(*pieces: bytes, client: int = 5, deleted: bytes = b"\0") -> bytes:
    return b"\1" + var_uint(len(pieces)) + var_uint(client) + b"\0" + b"".join(pieces) + deleted


def test_what_it_consists_of() -> None:
    text = update(b"\4" + TOP + b"\6a" + "😀".encode() + b"b", b"\x84\5\3\1c", deleted=b"\1\5\1\1\2")
    first, second, deleted = read(text)
    assert first == Piece(5, 0, 4, TEXT, "a😀b", within=TOP)
    assert second == Piece(5, 4, 1, TEXT, "c", origin=(5, 3))
    assert deleted == Range(5, 1, 2)
    check(text)


@pytest.mark.parametrize("rng_seed", range(5))
def test_pieces_are_written_as_they_were_read(rng_seed: int) -> None:
    for each in written(rng_seed)[0]:
        pieces = [piece for piece in read(each) if isinstance(piece, Piece)]
        assert b"".join(map(write, pieces)) in each


@pytest.mark.parametrize(
    "content",
    [
        *(b"\x01\5", b"\x02\2\1" + b"1\x09undefined", b"\x03\2ab", b"\x05\2{}", b"\x06\1b\1" + b"1"),
        *(b"\x07\3\1p", b"\x07\6", b"\x08\1\x75\2\x7f\x76\1\1a\x77\1b", b"\x08\1\x7d\xbf\1", b"\x09\1g\x76\0"),
    ],
)
def test_all_that_there_is(content: bytes) -> None:
    check(update(content[:1] + TOP + content[1:]))


@pytest.mark.parametrize(
    "content",
    [
        *(b"\x01\0", b"\x04\1\xff", b"\x04\x80\x80\x80\x7fa", b"\x02\1\x03NaN", b"\x05\1{", b"\x07\7", b"\x07\x0f"),
        *(b"\x08\1\x73", b"\x08\1\x70", b"\x09\1g\x7f", b"\x0b\1", b"\x1f\1", b"\x08\xff\xff\xff\xff\x0f"),
        *(b"\x08\1\x7d\xff" + b"\xff" * 7 + b"\1", b"\x08\1" + b"\x75\1" * (DEEPEST + 2) + b"\x7e"),
        b"\x05" + var_uint(5_000) + b"[" * 2_500 + b"]" * 2_500,
        # Over the depth limit, although every Python version could parse it.
        b"\x05" + var_uint(8 * 300 + 1) + b'{"a":[' * 300 + b"1" + b"]}" * 300,
    ],
)
def test_what_no_browser_can_read(content: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        check(update(content[:1] + TOP + content[1:]))


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"\0",
        update(b"\4" + TOP + b"\1a", client=MOST + 1),
        update(b"\4" + TOP + b"\1a", deleted=b"\1\5\1\0\0"),
        update(b"\x84\5\0\1a"),
        update(b"\4" + TOP + b"\1a", b"\xc4\5\0\5\1\1a"),
        update(b"\7" + TOP + b"\0", *(b"\7\0\5" + var_uint(at) + b"\0" for at in range(DEEPEST + 1))),
        b"\xff\xff\xff\x0f\0",
    ],
)
def test_wholes_that_make_no_sense(encoded: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        check(encoded)


def test_things_next_to_each_other_are_not_deep() -> None:
    parts = [b"\7" + TOP + b"\0", b"\7\0\5\0\0", *(b"\x87\5" + var_uint(at) + b"\0" for at in range(1, 2 * DEEPEST))]
    check(update(*parts))
