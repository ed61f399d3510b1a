"""JSON mode: one POST body into a record of messages, and a record cut between two of them (PROTOCOL 9.1).

The bytes of each message are kept as they were sent: numbers keep their digits, duplicate keys stay, and a lone
surrogate escape (which JavaScript's ``JSON.stringify`` really produces when an emoji is cut in two) is accepted.
A record of a JSON stream is its messages with a comma between each two, so that a page is ``[`` + records joined by
``,`` + ``]``. Nothing is made per message: 16 MiB of small numbers would be eight million objects.
"""

import codecs
import re
from collections.abc import Generator, Iterator, Sequence
from typing import TypeVar

import msgspec

T = TypeVar("T")

_JSON = msgspec.json.Decoder(msgspec.Raw)
_MESSAGES = msgspec.json.Decoder(list[msgspec.Raw])
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_WHITESPACE = b" \t\r\n"
_GAP = re.compile(rb"[ \t\r\n,]*")

MOST_MESSAGES = 3_000_000
"""Of a record whose messages are looked at. 16 MiB of events are never so many."""
SLICE_BYTES, AT_A_TIME = 64 * 1024, 500
"""Looked at before others get their turn: some two milliseconds."""
STEPS = 2_000
"""Taken before others get their turn: as long."""
_SLICE = 256 * 1024
# Strings, numbers and names are passed over; so are, together, some objects and arrays that hold no others. What is no
# JSON may have a string without an end: it goes on to the end of all, for to look for its end from each of its quotes
# would take for ever. No group that is repeated possessively may fail within: Python 3.11.2 goes on behind it then, and
# nodes with another Python would cut elsewhere.
_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?'
_BESIDE = rb'[^"\[\]{},]*+(?:%b[^"\[\]{},]*+)*+' % _STRING
_WITHIN = rb'[^"\[\]{}]*+(?:%b[^"\[\]{}]*+)*+' % _STRING
_FLAT = rb"[\[{]%b[\]}]" % _WITHIN
_NEXT_BESIDE = re.compile(rb"%b(?:%b%b)?(?:(,)|([\[{])|([\]}])|\Z)" % (_BESIDE, _FLAT, _BESIDE), re.DOTALL)
"""Up to a comma between messages, or to what opens or closes."""
_NEXT_WITHIN = re.compile(rb"%b(?:%b%b){0,8}(?:([\[{])|([\]}])|\Z)" % (_WITHIN, _FLAT, _WITHIN), re.DOTALL)
"""Within a message: up to what opens or closes."""


class InvalidJson(ValueError):
    """The body is not JSON text (RFC 8259); the message says where."""


def record(body: bytes) -> bytes:
    """The record of a body: exactly one level of array is flattened.

    Returns:
        What stands between the brackets of an array, or the one value; without white space around it. Empty for ``[]``.

    Raises:
        InvalidJson: not UTF-8, not JSON, or nested too deeply.
    """
    _check_utf8(body)
    try:
        _JSON.decode(body)
    except msgspec.DecodeError as error:
        # The parser refuses a lone surrogate escape, which RFC 8259 section 8.2 allows. With every surrogate escape
        # replaced by another escape of the same length, what is valid stays valid, and what is not stays invalid.
        neutral = _without_surrogates(body)
        if neutral == body:
            raise InvalidJson(_said(error)) from None
        try:
            _JSON.decode(neutral)
        except (msgspec.DecodeError, RecursionError) as second:
            raise InvalidJson(_said(second)) from None
    except RecursionError as error:
        raise InvalidJson(_said(error)) from None
    value = body.strip(_WHITESPACE)
    return value[1:-1].strip(_WHITESPACE) if value[:1] == b"[" else value


class TooFar(ValueError):
    """What is looked for is not found in so many steps."""


def in_one_go(steps: Generator[None, None, T]) -> T:
    """What comes out in the end."""
    while True:
        try:
            next(steps)
        except StopIteration as ended:
            found: T = ended.value
            return found


def cutting(stored: bytes, count: int, most_steps: int) -> Generator[None, None, int | None]:
    """How many bytes of a record hold its first ``count`` messages; None when it has fewer.

    Each message is a step, and within it about each object and array that holds others. After ``STEPS`` it yields.

    Raises:
        TooFar: that takes more steps than it may.
    """
    if count == 0:
        return 0
    depth = seen = at = steps = 0
    while at < len(stored):
        if steps == most_steps:
            raise TooFar
        steps += 1
        if steps % STEPS == 0:
            yield
        if depth:
            found = _NEXT_WITHIN.match(stored, at)
            assert found is not None, "it matches anything"
            depth += (0, 1, -1)[found.lastindex or 0]
        else:
            found = _NEXT_BESIDE.match(stored, at)
            assert found is not None, "it matches anything"
            if found.lastindex == 1:
                seen += 1
                if seen == count:
                    return found.start(1)
            depth = (0, 0, 1, -1)[found.lastindex or 0]
        at = found.end()
    return len(stored) if stored and seen + 1 == count else None


def messages(stored: bytes) -> Iterator[Sequence[msgspec.Raw | bytes]]:
    """The messages of a record, as they are; some at a time, so that others get their turn in between.

    A record with millions of them is one message: each would cost fifty times what it holds, and is too small for an
    object. The same record is always split alike.
    """
    if len(stored) > MOST_MESSAGES and stored.count(b",") > MOST_MESSAGES:
        yield [stored]
        return
    found = _split(stored)
    if len(found) <= AT_A_TIME and len(stored) <= SLICE_BYTES:
        yield found
        return
    part, size = list[msgspec.Raw | bytes](), 0
    for each in found:
        part.append(each)
        size += len(bytes(each))
        if size >= SLICE_BYTES or len(part) >= AT_A_TIME:
            yield part
            part, size = [], 0
    if part:
        yield part


def _split(stored: bytes) -> Sequence[msgspec.Raw | bytes]:
    try:
        return _MESSAGES.decode(b"[%b]" % stored)
    except (msgspec.DecodeError, RecursionError):
        pass
    try:
        found = _MESSAGES.decode(b"[%b]" % _without_surrogates(stored))
    except (msgspec.DecodeError, RecursionError):
        return [stored]
    # As long as those that were sent, and in the same places.
    split, end = list[bytes](), 0
    for each in found:
        begins = _GAP.match(stored, end).end()  # type: ignore[union-attr]
        end = begins + len(bytes(each))
        split.append(stored[begins:end])
    return split


def _check_utf8(body: bytes) -> None:
    # In slices: decoded whole, 16 MiB could take four times as much, and nothing else would run meanwhile.
    decoder = codecs.getincrementaldecoder("utf-8")()
    view = memoryview(body)
    for at in range(0, len(body), _SLICE):
        try:
            decoder.decode(view[at : at + _SLICE], final=at + _SLICE >= len(body))
        except UnicodeDecodeError as error:
            raise InvalidJson(f"not UTF-8 near byte {at + error.start}") from None


def _without_surrogates(body: bytes) -> bytes:
    """``body`` with each surrogate escape replaced; cut before backslashes, so that no escape is in two slices."""
    pieces = []
    at = 0
    while at < len(body):
        end = body.find(b"\\", at + _SLICE)
        end = len(body) if end < 0 else end
        pieces.append(_SURROGATE.sub(rb"\\u0041", body[at:end]))
        at = end
    return b"".join(pieces)


def _said(error: Exception) -> str:
    return "nested too deeply" if isinstance(error, RecursionError) else str(error).removeprefix("JSON is malformed: ")
