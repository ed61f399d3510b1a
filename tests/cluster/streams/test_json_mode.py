"""JSON mode (PROTOCOL 9.1), checked against the standard library's ``json`` as a reference."""

import json
from typing import Any, NoReturn
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.streams import json_mode
from durable_streams_cluster.streams.json_mode import InvalidJson
from tests.fuzz.json_text import cut_after
from tests.support.generators import run_to_completion


def join(messages: list[bytes]) -> bytes:
    return b",".join(messages)


def split(body: bytes) -> list[bytes]:
    """Return the messages of a body by finding the end of each one in its record."""
    record = json_mode.to_record(body)
    ends = [0]
    while (end := cut_after(record, len(ends))) is not None and record:
        ends.append(end)
    starts = [0, *(end + 1 for end in ends[1:-1])]
    return [record[start:end].strip(b" \t\r\n") for start, end in zip(starts, ends[1:], strict=True)] if record else []


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4),
    max_leaves=12,
)
SPACE = st.text(" \t\r\n", max_size=3).map(str.encode)
# Fragments that are concatenated at random to produce almost valid JSON.
PIECES = [b"[", b"]", b"{", b"}", b",", b":", b'"', b"\\", b"u", b"\\u", b"d83d", b"\\ud83d", b"\\udE00", b"\\u00e9"]
PIECES += [b"0", b"1", b"-", b".", b"e", b"+", b"1e400", b"true", b"null", b"NaN", b"Infinity", b" ", b"\n", b"\t"]
PIECES += ["é".encode(), "😀".encode(), b"\xef\xbb\xbf", b"\xed\xa0\x80", b"\xff", b"\x00", b'"a"', b"[]", b"/", b"'"]
NEARLY_JSON = st.lists(st.sampled_from(PIECES), max_size=12).map(b"".join)
SURROGATE_TEXT = st.lists(
    st.sampled_from([b"a", b"\\\\", b"\\ud83d", b"\\uDE00", b"\\u0041", b"ud83d", b'\\"']), max_size=6
)
STRINGS = SURROGATE_TEXT.map(lambda parts: b'"' + b"".join(parts) + b'"')


def parse_strict(body: bytes) -> Any:
    def reject_constant(name: str) -> NoReturn:
        raise ValueError(name)

    if body.startswith(b"\xef\xbb\xbf"):
        raise ValueError("a byte order mark")
    return json.loads(body.decode(), parse_constant=reject_constant)


def reference_messages(body: bytes) -> list[Any] | None:
    """Return the messages as parsed by the standard library, or None if the body is not JSON."""
    try:
        value = parse_strict(body)
    except ValueError:
        return None
    return value if isinstance(value, list) else [value]


def assert_matches_reference(body: bytes) -> None:
    expected = reference_messages(body)
    try:
        messages = split(body)
    except InvalidJson:
        assert expected is None, f"rejected, but the reference parses it as {expected!r}"
        return
    assert expected is not None, f"accepted as {messages!r}"
    assert repr([parse_strict(message) for message in messages]) == repr(expected)
    position = 0
    for message in messages:  # Each message is a slice of the body, in order.
        position = body.index(message, position) + len(message)
        assert message == message.strip(b" \t\r\n")
    record = json_mode.to_record(body)
    from_batches = [bytes(raw) for part in json_mode.iter_message_batches(record) for raw in part] if record else []
    assert from_batches == messages
    for window_bytes in (2, 3, 7, 20) if record else ():
        with patch.object(json_mode, "BATCH_BYTES", window_bytes):
            assert [bytes(raw) for part in json_mode.iter_message_batches(record) for raw in part] == messages


@given(VALUES, st.sampled_from([None, 1, "\t"]), st.booleans())
def test_valid_json_matches_reference(value: object, indent: int | str | None, ascii_only: bool) -> None:
    assert_matches_reference(json.dumps(value, indent=indent, ensure_ascii=ascii_only).encode("utf-8", "surrogatepass"))


@given(NEARLY_JSON)
def test_almost_valid_json_matches_reference(body: bytes) -> None:
    assert_matches_reference(body)


@given(st.lists(STRINGS, max_size=4), SPACE, SPACE)
def test_accepts_surrogate_escapes_anywhere(strings: list[bytes], before: bytes, after: bytes) -> None:
    assert_matches_reference(before + b"[" + (before + b"," + after).join(strings) + b"]" + after)
    for text in strings:
        assert_matches_reference(before + text + after)
        assert_matches_reference(b'{"k":' + text + b"," + text + b":[" + text + b"]}")


@given(st.binary(max_size=30))
def test_arbitrary_bytes_match_reference(body: bytes) -> None:
    assert_matches_reference(body)


@given(st.lists(VALUES.map(lambda value: json.dumps(value).encode()), min_size=1, max_size=6))
def test_finds_message_boundaries(messages: list[bytes]) -> None:
    record = join(messages)
    assert split(b"[" + record + b"]") == messages
    for count in range(len(messages) + 1):
        cut = cut_after(record, count)
        assert cut is not None
        assert record[:cut] == join(messages[:count])
    assert cut_after(record, len(messages) + 1) is None


@pytest.mark.parametrize(
    ("body", "messages"),
    [
        (b"[]", []),
        (b" [ ] ", []),
        (b"[[]]", [b"[]"]),
        (b"[[1,2], [3,4]]", [b"[1,2]", b"[3,4]"]),
        (b"[[[1,2,3]]]", [b"[[1,2,3]]"]),
        (b' {"a" : 1 } ', [b'{"a" : 1 }']),
        (
            b"[1.0, 1.00,1e400, -0 ,12345678901234567890123]",
            [b"1.0", b"1.00", b"1e400", b"-0", b"12345678901234567890123"],
        ),
        (b'{"a":1,"a":2}', [b'{"a":1,"a":2}']),
        (rb'["\ud83d", "\ud83d\ude00", "\\ud83d"]', [rb'"\ud83d"', rb'"\ud83d\ude00"', rb'"\\ud83d"']),
        (rb'["\udc00","\u0041","\udc00"]', [rb'"\udc00"', rb'"\u0041"', rb'"\udc00"']),
        (rb'["\ud83d,", ",\ud83d", "]"]', [rb'"\ud83d,"', rb'",\ud83d"', rb'"]"']),
        (rb'[1, 11, 1, "\ud83d", 1]', [b"1", b"11", b"1", rb'"\ud83d"', b"1"]),
        (b'"\\/\\b\\f"', [b'"\\/\\b\\f"']),
        ('["é\u2028😀"]'.encode(), ['"é\u2028😀"'.encode()]),
    ],
)
def test_preserves_message_bytes(body: bytes, messages: list[bytes]) -> None:
    assert split(body) == messages


NOT_JSON = [
    *[b"", b" ", b"[", b"[1,]", b"[,1]", b"[1 2]", b"{}{}", b"[1]]", b'{"a"}', b"{1:2}", b'{"a":1,}', b"[1]\x00"],
    *[b"01", b"1.", b".5", b"+1", b"-", b"1e", b"0x1", b"NaN", b"[Infinity]", b"-Infinity", b"nul", b"True"],
    *[b"'a'", b'"a', b'"\n"', b'"\x00"', b'"\x1f"', b'"\\x"', b'"\\u12"', b'"\\uD83"', b'"\\"', b'["\\ud83d]'],
    *[b'["\\ud83d",]', b"\xef\xbb\xbf1", b'"\xff"', b'"\xed\xa0\x80"', b'"\xc0\xaf"', b"\xfe\xff", b"\xa0[1]"],
    *[b"\x0b1", b"//\n1"],
]


@pytest.mark.parametrize("body", NOT_JSON)
def test_rejects_invalid_json(body: bytes) -> None:
    with pytest.raises(InvalidJson):
        split(body)


@pytest.mark.parametrize("nest", [(b"[", b"]"), (b'{"a":', b"}")])
def test_rejects_only_excessive_nesting(nest: tuple[bytes, bytes]) -> None:
    opening, closing = nest
    assert split(opening * 50 + b"1" + closing * 50)
    for body in (opening * 1_000_000 + b"1" + closing * 1_000_000, opening * 1_000_000):
        with pytest.raises(InvalidJson):
            split(body)
    with pytest.raises(InvalidJson):
        split(b'["\\ud83d",' + opening * 1_000_000 + b"1" + closing * 1_000_000 + b"]")


def test_error_reports_position() -> None:
    with pytest.raises(InvalidJson, match="byte 4"):
        split(b"[1, x]")
    with pytest.raises(InvalidJson, match="UTF-8 near byte 1"):
        split(b'"\xff"')
    with pytest.raises(InvalidJson, match="nested too deeply"):
        split(b"[" * 1_000_000)


def test_splits_megabyte_of_messages() -> None:
    body = b"[" + b",".join(b'{"n":%d}' % number for number in range(80_000)) + b"]"
    record = json_mode.to_record(body)
    assert record == body[1:-1]
    assert cut_after(record, 40_000) == record.index(b',{"n":40000}')
    assert cut_after(record, 80_000) == len(record)
    assert cut_after(record, 80_001) is None
    parts = list(json_mode.iter_message_batches(record))
    assert sum(map(len, parts)) == 80_000
    assert max(map(len, parts)) <= json_mode.BATCH_MESSAGES


@pytest.mark.parametrize("element", [b"[[]]", b'"\\ud800"', b'"\\\\\\",]"', b"0"])
def test_scans_large_message_in_bounded_steps(element: bytes) -> None:
    large = b"[%b]" % b",".join([element] * 100_000)
    batches = list(json_mode.iter_message_batches(b"1, %b ,2" % large))
    assert [bytes(message) for batch in batches for message in batch] == [b"1", large, b"2"]
    assert len(batches) > len(large) // json_mode.BATCH_BYTES


def test_handles_character_or_escape_across_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    for size in range(1, 12):
        monkeypatch.setattr(json_mode, "_CHUNK_BYTES", size)
        body = rb'["\ud83d\\ud83d\u0041' + "é😀".encode() + rb'\udc00"]'
        assert json_mode.to_record(body) == body[1:-1]
        with pytest.raises(InvalidJson):
            json_mode.to_record(body[:-3] + b'\xff"]')


def test_scans_unterminated_string_in_linear_time() -> None:
    """Regression: an unterminated string was rescanned from each quote, so 200 KB took minutes on every replica."""
    assert cut_after(b'"' + b'\\"' * 1_000_000, 1) == 2_000_001


def test_shared_marks_do_not_change_the_result_of_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_mode, "STEPS_PER_YIELD", 3)
    record = b",".join([b"1", b'{"a":[[1,[2]],{"b":[{}]}]}', b'"x,]"', b"[[[[[[]]]]]]"] * 5)

    def scan(count: int, max_steps: int, marks: list[json_mode.ScanMark]) -> int | str | None:
        try:
            return run_to_completion(json_mode.find_message_end(record, count, max_steps, marks))
        except json_mode.ScanLimitExceeded:
            return "limit"

    for max_steps in (30, 31, 1000):
        marks: list[json_mode.ScanMark] = []
        for count in (*range(0, 23, 5), *range(22, -1, -1)):
            assert scan(count, max_steps, marks) == scan(count, max_steps, [])
        assert marks


def measure_depth(value):
    if not isinstance(value, list | dict):
        return 0
    children = value.values() if isinstance(value, dict) else value
    return 1 + max(map(measure_depth, children), default=0)


TRICKY_TEXT = st.text('[]{}"\\a', max_size=4)


@given(st.recursive(TRICKY_TEXT, lambda inner: st.lists(inner) | st.dictionaries(TRICKY_TEXT, inner)))
def test_depth_check_is_exact(value):
    record = b",".join([json.dumps([value]).encode()] * 70)
    depth = measure_depth([value])
    assert not json_mode.exceeds_depth(record, depth)
    assert json_mode.exceeds_depth(record, depth - 1)
