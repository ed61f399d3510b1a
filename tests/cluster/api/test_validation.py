"""Validation of user metadata and of the nesting of messages."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.api.validation import BadRequest, encode_append_body, encode_body, encode_metadata


@given(st.dictionaries(st.text(max_size=10), st.text(max_size=10) | st.lists(st.integers(), max_size=3), max_size=5))
def test_metadata_is_stored_as_compact_ascii(value: dict[str, object]) -> None:
    sent = json.dumps(value, indent=1, ensure_ascii=False).encode()
    assert encode_metadata(sent, "metadata") == json.dumps(value, separators=(",", ":"))


@pytest.mark.parametrize(
    ("largest", "too_large", "rule"),
    [
        ('"' + "x" * 4088 + '"', '"' + "x" * 4089 + '"', "is longer than 4096 bytes$"),
        ('"' + "\u00e9" * 681 + '"', '"' + "\u00e9" * 682 + '"', "is longer than 4096 bytes with non-ASCII"),
        ("[" * 31 + '"[{"' + "]" * 31, "[" * 32 + "]" * 32, "is nested more than 32 levels"),
    ],
    ids=["ASCII", "escapes", "depth"],
)
def test_metadata_limits_are_exact(largest: str, too_large: str, rule: str) -> None:
    encode_metadata(b'{"a":%b}' % largest.encode(), "metadata")
    with pytest.raises(BadRequest, match=rule):
        encode_metadata(b'{"a":%b}' % too_large.encode(), "metadata")


@pytest.mark.parametrize("number", [b"1e999", b"-1.5E+309", b"9" * 400], ids=["exponent", "negative", "digits"])
def test_rejects_metadata_number_that_overflows_a_float(number: bytes) -> None:
    encode_metadata(b'{"a":["%b",1.7e308,1e-999,true,false]}' % number, "metadata")
    with pytest.raises(BadRequest, match="too large for a 64-bit float"):
        encode_metadata(b'{"a":[%b]}' % number, "metadata")


@pytest.mark.parametrize("encode", [encode_body, encode_append_body])
@pytest.mark.parametrize(
    "batch", [b"%b", b"[%b]", b'[{"a":[1]},"]]]\\"]]]\\\\",%b,2]'], ids=["alone", "first", "later"]
)
@pytest.mark.parametrize("level", [b"[%b]", b'{"[":%b}', b'[{},"]",%b,[]]'], ids=["arrays", "objects", "siblings"])
def test_message_may_have_200_levels(encode, batch, level):
    def nest(depth):
        value = b'{"a":"[[{{"}'
        for _ in range(depth - 2):
            value = level % value
        return batch % (b'{"a":%b}' % value)

    assert encode(nest(200), "application/json")
    with pytest.raises(BadRequest, match="nested more than 200 levels") as refusal:
        encode(nest(201), "application/json")
    assert refusal.value.code == "invalid_json"
    assert encode(nest(201), "text/plain") == nest(201)


def test_nesting_beyond_recursion_limit_names_same_limit():
    with pytest.raises(BadRequest, match="nested more than 200 levels"):
        encode_append_body(b"[" * 1_000_000 + b"]" * 1_000_000, "application/json")
