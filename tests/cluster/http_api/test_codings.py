"""Negotiation of content codings, and strict gzip decoding."""

import gzip
import zlib
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.http_api import codings
from durable_streams_cluster.http_api.codings import MAX_GZIP_MEMBERS, MIN_COMPRESS_BYTES, Selection, gunzip, negotiate

GZIP = Selection("gzip", is_required=False)
ZSTD = Selection("zstd", is_required=False)
HELLO = gzip.compress(b"hello", mtime=0)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (None, None),
        (b"", None),
        (b"identity", None),
        (b"br, deflate", None),
        (b"gzip;q=0", None),
        (b"gzip;q=0.5, identity", None),
        (b"gzip;q=2, zstd;q=nan, gzip;level=1", None),
        (b"*;q=0, identity", None),
        (b"gzip," * 1000, None),
        (b"gzip, deflate", GZIP),
        (b" , X-GZIP ; Q=0.001", GZIP),
        (b"gzip, identity", GZIP),
        (b"zstd;q=0.9, gzip;q=1.000", GZIP),
        (b"*", GZIP),
        (b"gzip, deflate, br, zstd", ZSTD),
        (b"*, gzip;q=0", ZSTD),
        (b"gzip, identity;q=0", Selection("gzip", is_required=True)),
        (b"zstd;q=0.1, *;q=0", Selection("zstd", is_required=True)),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_selects_coding_by_weight(header: bytes | None, expected: Selection | None) -> None:
    assert negotiate(header, MIN_COMPRESS_BYTES) == expected
    assert negotiate(header, MIN_COMPRESS_BYTES - 1) == (expected if expected and expected.is_required else None)


@pytest.mark.parametrize("header", [b"identity;q=0", b"*;q=0", b"br, identity;q=0.0"])
def test_rejects_header_that_refuses_every_coding(header: bytes) -> None:
    with pytest.raises(BadRequest, match="must allow gzip, zstd or identity"):
        negotiate(header, 0)


@given(st.lists(st.tuples(st.integers(0, 40_000), st.booleans()), min_size=1, max_size=3))
def test_gunzip_joins_members_up_to_exactly_the_limit(members: list[tuple[int, bool]]) -> None:
    contents = [Random(size).randbytes(size) if is_random else bytes(size) for size, is_random in members]
    body = b"".join(map(gzip.compress, contents))
    content = b"".join(contents)
    assert gunzip(body, len(content)) == content
    assert not content or gunzip(body, len(content) - 1) is None


@pytest.mark.parametrize(
    ("body", "rule"),
    [
        (b"hello", "is not gzip data"),
        (HELLO + b"\0\0\0", "has 3 trailing bytes"),
        (HELLO + HELLO[:-1], "is truncated"),
        (HELLO[:-8] + bytes(4) + HELLO[-4:], "is corrupt gzip data: incorrect data check"),
        (HELLO[:-4] + bytes(4), "is corrupt gzip data: incorrect length check"),
        (HELLO * (MAX_GZIP_MEMBERS + 1), "has more than 1024 gzip members"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_gunzip_names_the_defect(body: bytes, rule: str) -> None:
    with pytest.raises(BadRequest, match=rule):
        gunzip(body, 1 << 20)


def test_gunzip_rejects_every_truncation() -> None:
    for size in range(2, len(HELLO)):
        with pytest.raises(BadRequest, match="is truncated"):
            gunzip(HELLO[:size], 100)


@pytest.mark.parametrize(("random_bytes", "is_compressed"), [(0, True), (256 * KIB, True), (MIB, False)])
def test_chooses_level_of_part_from_samples(random_bytes: int, *, is_compressed: bool) -> None:
    part = Random(0).randbytes(random_bytes).ljust(MIB)
    with patch.object(codings.zstd, "compress", wraps=codings.zstd.compress) as probe:
        blocks = codings.compress(part, codings.GZIP_PART)
    assert blocks is not None
    assert zlib.decompressobj(-zlib.MAX_WBITS).decompress(blocks) == part
    assert (len(blocks) < len(part)) == is_compressed
    assert sum(len(call.args[0]) for call in probe.call_args_list) == 32 * KIB
