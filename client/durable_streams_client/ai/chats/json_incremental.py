"""The scanning, parsing and encoding of large JSON text in a thread, without stalling the event loop.

A call of C code holds the GIL until it returns or calls Python code. For text with many numbers, quotes or surrogates,
one call can outlast the leases of all answers. These functions divide such work into short calls.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from durable_streams_client.types import Page

SLICE_LENGTH = 65_536
"""The number of characters that one call processes. The worst text of this length takes about 10 ms."""
_VALUE_LENGTH = 32
"""The estimated length of a value, without the content of a string or the digits of a long integer."""
_MAX_INTEGER_DIGITS = 4300
"""CPython's default limit. The conversion takes quadratic time."""
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)
_SLICE = re.compile(f".{{1,{SLICE_LENGTH}}}[\udc00-\udfff]?", re.DOTALL)
"""A slice of a string that does not end within a surrogate pair."""
_SURROGATE_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")
_SURROGATE = re.compile("[\ud800-\udfff]")


def mask_escapes(text: str) -> Iterator[str]:
    """Yield JSON text in slices, with two underscores in place of each escaped quote or backslash."""
    carried = ""
    for start in range(0, len(text), SLICE_LENGTH):
        piece = carried + text[start : start + SLICE_LENGTH]
        masked = piece.replace("\\\\", "__").replace('\\"', "__")
        carried = "\\" if masked.endswith("\\") else ""
        yield masked.removesuffix(carried)
    yield carried


def count_text_values(text: str) -> int:
    """Count the values in JSON text, without parsing it. An empty array or object counts twice."""
    count = 1
    quote_count = 0
    for piece in mask_escapes(text):
        segments = piece.split('"')
        outside_strings = "".join(segments[quote_count % 2 :: 2])
        count += sum(map(outside_strings.count, ",[{"))
        quote_count += len(segments) - 1
    return count


def parse_json(text: str | bytes, **hooks: Any) -> Any:
    """Parse JSON text, with the hooks of ``json.loads``. Other threads can run at each number."""
    return json.loads(text, **{"parse_int": _parse_integer, "parse_float": _parse_float, **hooks})


def parse_page(page: Page) -> list[Any]:
    """Return the messages of a stream page that may have a request's content."""
    messages: list[Any] = parse_json(page.data)
    return messages


def parse_integer_or_infinity(digits: str) -> float:
    """Parse an integer. One that is too long for Python becomes infinity, as it does in JavaScript."""
    if len(digits.removeprefix("-")) > _MAX_INTEGER_DIGITS:
        return float(digits)
    return int(digits)


def _parse_integer(digits: str) -> int:
    return int(digits)


def _parse_float(digits: str) -> float:
    return float(digits)


def encode_json(value: object) -> bytes:
    """Serialize a value as compact JSON in UTF-8, with escapes for surrogates. Raise ValueError for NaN or infinity."""
    child_lengths: dict[int, list[int]] = {}
    try:
        length = _measure(value, child_lengths)
    except RecursionError:
        return _encode_at_once(value)  # The encoder distinguishes a circular reference from deep nesting.
    if length <= SLICE_LENGTH:
        return _encode_at_once(value)
    output = bytearray()
    _write(value, child_lengths, output)
    return bytes(output)


def _encode_at_once(value: object) -> bytes:
    return _ENCODER.encode(value).encode(errors="backslashreplace")


def _measure(value: object, child_lengths: dict[int, list[int]]) -> int:
    """Estimate the length of a value's text. Record the children's lengths under the identity of each large value."""
    if isinstance(value, str):
        return _VALUE_LENGTH + len(value)
    if isinstance(value, int):
        return _VALUE_LENGTH + value.bit_length() // 3
    if not isinstance(value, (dict, list, tuple)):
        return _VALUE_LENGTH
    total = _VALUE_LENGTH
    children: Iterable[object] = value
    if isinstance(value, dict):
        total += sum(map(len, map(str, value)))
        children = value.values()
    lengths = [_measure(child, child_lengths) for child in children]
    total += sum(lengths)
    if total > SLICE_LENGTH:
        child_lengths[id(value)] = lengths
    return total


def _write(value: object, child_lengths: dict[int, list[int]], output: bytearray) -> None:
    lengths = child_lengths.get(id(value))
    if isinstance(value, str):
        output += b'"'
        for start in range(0, len(value), SLICE_LENGTH):
            output += _encode_at_once(value[start : start + SLICE_LENGTH])[1:-1]
        output += b'"'
    elif lengths and isinstance(value, dict) and all(isinstance(key, str) for key in value):
        for index, (key, item) in enumerate(value.items()):
            output += b"," if index > 0 else b"{"
            _write(key, child_lengths, output)
            output += b":"
            _write(item, child_lengths, output)
        output += b"}"
    elif lengths and isinstance(value, (list, tuple)):
        for start, end in _iter_batches(lengths):
            output += b"," if start > 0 else b"["
            if end - start == 1:
                _write(value[start], child_lengths, output)
            else:
                output += _encode_at_once(value[start:end])[1:-1]
        output += b"]"
    else:
        output += _encode_at_once(value)


def _iter_batches(lengths: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the ranges of items that fit into one slice together. A longer item has its own range."""
    start = 0
    total = 0
    for index, length in enumerate(lengths):
        total += length
        if total > SLICE_LENGTH and index > start:
            yield start, index
            start = index
            total = length
    yield start, len(lengths)


def repair_text(text: str) -> str:
    """Join the halves of surrogate pairs, and replace lone halves."""
    if text.isascii():
        return text
    return _SLICE.sub(_repair_slice, text)


def _repair_slice(match: re.Match[str]) -> str:
    return _SURROGATE.sub("\ufffd", _SURROGATE_PAIR.sub(_join_pair, match[0]))


def _join_pair(match: re.Match[str]) -> str:
    return match[0].encode("utf-16", "surrogatepass").decode("utf-16")
