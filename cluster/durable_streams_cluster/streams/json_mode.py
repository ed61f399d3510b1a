"""JSON mode: conversion of a request body to a record, and splitting of records into messages (PROTOCOL 9.1).

Each message keeps the exact bytes that the client sent. Numbers keep their digits, duplicate keys remain, and lone
surrogate escapes are accepted (JavaScript's ``JSON.stringify`` produces them when a string is cut inside an emoji). A
record holds its messages separated by commas, so a page is ``[`` + records joined by ``,`` + ``]``. Appending allocates
nothing per message, because 16 MiB of small numbers would need eight million objects.
"""

import codecs
import re
from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence
from itertools import accumulate, batched
from typing import NamedTuple

import msgspec

_JSON = msgspec.json.Decoder(msgspec.Raw)
_MESSAGES = msgspec.json.Decoder(list[msgspec.Raw])
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_SEPARATOR = re.compile(rb"[ \t\r\n,]*")

BATCH_BYTES = 64 * 1024
BATCH_MESSAGES = 500
"""Bytes and messages per batch; about two milliseconds of work before other tasks can run."""
STEPS_PER_YIELD = 2_000
"""Scan steps between yields; also about two milliseconds of work."""
_CHUNK_BYTES = 256 * 1024
_NONZERO_DEPTH_CHANGES = dict.fromkeys(b"[{;", 1) | dict.fromkeys(b"]},", 255)
_DEPTH_CHANGES = bytes(_NONZERO_DEPTH_CHANGES.get(byte, 0) for byte in range(256))
"""Translation of each byte outside a string to its change of the nesting depth, as a signed byte."""
_BRACES_TO_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NOT_QUOTES_OR_BRACKETS = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_DEPTH_WINDOW = 128
"""The number of brackets that ``exceeds_depth`` skips at once if they cannot reach the limit."""
# The patterns below find message boundaries without parsing. A single match skips any number of strings, numbers and
# literals, and a limited number of flat containers (objects or arrays that contain no other object or array).
#
# Invalid JSON may contain an unterminated string. It matches to the end of the input, because searching for its end
# from each of its quotes would take quadratic time.
_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?'
_TOP_LEVEL_TEXT = rb'[^"\[\]{},]*+(?:%b[^"\[\]{},]*+)*+' % _STRING
_NESTED_TEXT = rb'[^"\[\]{}]*+(?:%b[^"\[\]{}]*+)*+' % _STRING
_FLAT_CONTAINER = rb"[\[{]%b[\]}]" % _NESTED_TEXT
_NEXT_TOP_LEVEL = re.compile(
    rb"%b(?:%b%b)?(?:(,)|([\[{])|([\]}])|\Z)" % (_TOP_LEVEL_TEXT, _FLAT_CONTAINER, _TOP_LEVEL_TEXT), re.DOTALL
)
"""At the top level: matches through the next comma between messages, or the next bracket or brace."""
_NEXT_NESTED = re.compile(
    rb"%b(?:%b%b){0,8}(?:([\[{])|([\]}])|\Z)" % (_NESTED_TEXT, _FLAT_CONTAINER, _NESTED_TEXT), re.DOTALL
)
"""Inside a message: matches through the next bracket or brace."""


class InvalidJson(ValueError):
    """The body is not valid JSON text (RFC 8259). The message gives the position of the error."""


class NestedTooDeeply(InvalidJson):
    """The body exceeds the parser's recursion limit, which depends on the interpreter."""


def to_record(body: bytes) -> bytes:
    """Convert a request body to a record, flattening exactly one level of array.

    Returns:
        The content of a top-level array, or else the single value, without surrounding whitespace. Empty for ``[]``.

    Raises:
        InvalidJson: The body is not UTF-8, is not JSON, or is nested too deeply.
    """
    if not body.isascii():
        _check_utf8(body)
    try:
        _JSON.decode(body)
    except msgspec.DecodeError as error:
        # The parser rejects lone surrogate escapes, which RFC 8259 section 8.2 allows. Retry with each one replaced by
        # an ordinary escape of the same length, which does not affect the validity of the rest.
        sanitized = _without_surrogates(body)
        if sanitized == body:
            raise _convert_error(error) from None
        try:
            _JSON.decode(sanitized)
        except (msgspec.DecodeError, RecursionError) as retry_error:
            raise _convert_error(retry_error) from None
    except RecursionError as error:
        raise _convert_error(error) from None
    value = body.strip()
    return value[1:-1].strip() if value[:1] == b"[" else value


def exceeds_depth(text: bytes, max_depth: int) -> bool:
    """Return whether a valid record or JSON value nests more than ``max_depth`` arrays and objects."""
    if len(text) <= 2 * max_depth:
        return False
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Removing two adjacent quotes moves no bracket into or out of a string. Usually, no quote remains.
    skeleton = text.translate(_BRACES_TO_BRACKETS, _NOT_QUOTES_OR_BRACKETS).replace(b'""', b"")
    brackets = b"".join(skeleton.split(b'"')[::2])
    brackets = brackets.replace(b"][", b"")  # Merging two siblings keeps the greatest depth.
    depth = 0
    for start in range(0, len(brackets), _DEPTH_WINDOW):
        window = brackets[start : start + _DEPTH_WINDOW]
        opened = window.count(b"[")
        if depth + opened > max_depth:
            changes = memoryview(window.translate(_DEPTH_CHANGES)).cast("b")
            if depth + max(accumulate(changes)) > max_depth:
                return True
        depth += 2 * opened - len(window)
    return False


class ScanLimitExceeded(ValueError):
    """A scan exceeded its step limit."""


class ScanMark(NamedTuple):
    """The state of a scan after a multiple of ``STEPS_PER_YIELD`` steps. ``seen`` counts the complete messages."""

    seen: int
    position: int
    depth: int


def find_message_end(
    stored: bytes, count: int, max_steps: int, marks: list[ScanMark] | None = None
) -> Generator[None, None, int | None]:
    """Return the size in bytes of a record's first ``count`` messages, or None if it has fewer.

    A step is one regular expression match. Each message takes one step, plus about two for each object or array in it
    that contains another object or array. The generator yields every ``STEPS_PER_YIELD`` steps.

    Scans of the same record may share ``marks``, also concurrently. A scan starts at the last mark before its message,
    and adds marks as it proceeds. The marks do not affect the result, because the skipped steps count too.

    Raises:
        ScanLimitExceeded: The scan needs more than ``max_steps`` steps.
    """
    if count == 0:
        return 0
    marks = [] if marks is None else marks
    skipped = bisect_left(marks, count, key=lambda mark: mark.seen)
    seen, position, depth = marks[skipped - 1] if skipped else (0, 0, 0)
    steps = skipped * STEPS_PER_YIELD
    while position < len(stored):
        if steps >= max_steps:
            raise ScanLimitExceeded
        steps += 1
        if depth:
            match = _NEXT_NESTED.match(stored, position)
            assert match is not None, "the pattern matches any input"
            depth += (0, 1, -1)[match.lastindex or 0]
        else:
            match = _NEXT_TOP_LEVEL.match(stored, position)
            assert match is not None, "the pattern matches any input"
            if match.lastindex == 1:
                seen += 1
                if seen == count:
                    return match.start(1)
            depth = (0, 0, 1, -1)[match.lastindex or 0]
        position = match.end()
        if steps % STEPS_PER_YIELD == 0:
            if steps // STEPS_PER_YIELD > len(marks):
                marks.append(ScanMark(seen, position, depth))
            yield
    return len(stored) if stored and seen + 1 == count else None


def iter_message_batches(stored: bytes) -> Iterator[Sequence[msgspec.Raw | bytes]]:
    """Yield a valid record's raw messages in batches, so that the caller can let other tasks run in between.

    Each step scans at most ``BATCH_BYTES``. A batch is therefore empty while the scan is inside a larger message, and
    that message is yielded alone, without being parsed.
    """
    if len(stored) <= BATCH_BYTES:
        yield from _split_into_batches(stored)
        return
    start = 0
    for separators in _scan_separators(stored):
        if separators is None:
            yield ()
            continue
        first, last = separators
        yield (stored[start:first].strip(),)
        if first < last:
            yield from _split_into_batches(stored[first + 1 : last])
        start = last + 1
    yield (stored[start:].strip(),)


def _split_into_batches(stored: bytes) -> Iterator[Sequence[msgspec.Raw | bytes]]:
    return batched(_split(stored), BATCH_MESSAGES, strict=False)


def _scan_separators(stored: bytes) -> Iterator[tuple[int, int] | None]:
    """Yield the positions of the first and last comma between messages in each window, or None if it has none.

    No Python code runs per byte or per token, so the cost of a window depends little on its content.
    """
    start = depth = in_string = 0
    while start < len(stored):
        # Blank out the escapes that could be mistaken for the end of a string. Leave a split escape to the next window.
        window = stored[start : start + BATCH_BYTES].replace(b"\\\\", b"__").replace(b'\\"', b"__")
        window = window.removesuffix(b"\\") or window
        parts = window.split(b'"')
        # The skeleton has one quote in place of each string. A comma lowers the depth by one and the semicolon after it
        # restores the depth, so only a comma between messages reaches -1.
        skeleton = b'"'.join(parts[in_string::2]).replace(b",", b",;")
        depths = list(accumulate(memoryview(skeleton.translate(_DEPTH_CHANGES)).cast("b"), initial=depth))
        depth = depths[-1]
        if -1 in depths:
            first = depths.index(-1) - 1
            depths.reverse()
            last = len(skeleton) - 1 - depths.index(-1)
            yield (
                start + _window_position(parts, in_string, skeleton, first),
                start + _window_position(parts, in_string, skeleton, last),
            )
        else:
            yield None
        start += len(window)
        in_string = (in_string + len(parts) - 1) % 2


def _window_position(parts: list[bytes], in_string: int, skeleton: bytes, index: int) -> int:
    """Convert an index in the skeleton of a window to a position in the window (see ``_scan_separators``)."""
    part_count = in_string + 2 * skeleton.count(b'"', 0, index)
    part_start = skeleton.rfind(b'"', 0, index) + 1
    return sum(map(len, parts[:part_count])) + part_count + index - part_start - skeleton.count(b",", part_start, index)


def _split(stored: bytes) -> Sequence[msgspec.Raw | bytes]:
    try:
        return _MESSAGES.decode(b"[%b]" % stored)
    except msgspec.DecodeError, RecursionError:
        pass
    try:
        raw_messages = _MESSAGES.decode(b"[%b]" % _without_surrogates(stored))
    except msgspec.DecodeError, RecursionError:
        return [stored]
    # The substitution preserves lengths and positions, so slice the original bytes.
    split = list[bytes]()
    end = 0
    for message in raw_messages:
        start = _SEPARATOR.match(stored, end).end()  # type: ignore[union-attr]
        end = start + len(bytes(message))
        split.append(stored[start:end])
    return split


def _check_utf8(body: bytes) -> None:
    # Decode in slices. Decoding 16 MiB at once could take four times that in memory, and would block everything else.
    position = 0
    for end in range(_CHUNK_BYTES, len(body) + _CHUNK_BYTES, _CHUNK_BYTES):
        try:
            position += codecs.utf_8_decode(body[position:end], "strict", end >= len(body))[1]
        except UnicodeDecodeError as error:
            raise InvalidJson(f"not UTF-8 near byte {position + error.start}") from None


def _without_surrogates(body: bytes) -> bytes:
    """Replace each surrogate escape in ``body``. Slices end before a backslash, so that no escape is split."""
    chunks = []
    position = 0
    while position < len(body):
        end = body.find(b"\\", position + _CHUNK_BYTES)
        end = len(body) if end < 0 else end
        chunks.append(_SURROGATE.sub(rb"\\u0041", body[position:end]))
        position = end
    return b"".join(chunks)


def _convert_error(error: Exception) -> InvalidJson:
    if isinstance(error, RecursionError):
        return NestedTooDeeply("nested too deeply")
    return InvalidJson(str(error).removeprefix("JSON is malformed: "))
