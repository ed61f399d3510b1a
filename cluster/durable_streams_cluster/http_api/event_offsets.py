"""Events of Durable State tell where they are: ``headers.offset``, as readers over HTTP get them. Pure.

The reference server does so, and its state library counts on it; the protocol says nothing of it. Of a change it is the
offset behind the append that stored it, whatever was written there; a control message keeps what it says, for that has
a meaning of its own. All but the headers of such a message stays as it was sent, byte by byte.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.streams.json_mode import AT_A_TIME, SLICE_BYTES, messages
from durable_streams_cluster.streams.offsets import Offset

TRIES = 4
"""What a message has as its headers may stand elsewhere in it, too: so often it is looked which it is."""
_SIGN = b'"headers"'


class _Message(msgspec.Struct, gc=False):
    """Of an object what matters here; the rest is passed over, which takes next to no time."""

    headers: msgspec.Raw = msgspec.Raw()


class _Headers(msgspec.Struct, gc=False):
    operation: Any = None
    control: Any = None
    offset: Any = msgspec.UNSET


_message = msgspec.json.Decoder(_Message).decode
_headers = msgspec.json.Decoder(_Headers).decode
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


def is_due(page: Page) -> bool:
    """Whether ``mark`` may have something to do."""
    return bool(page.eras) and "content" not in page.encoded


def mark(page: Page) -> Iterator[None]:
    """Make the content of a page of such events, once for all its readers; in steps (``forms``)."""
    if not is_due(page) or not any(_SIGN in record.body for record in page.records):
        return
    parts: list[bytes] = []
    looked = 0
    for record in page.records:
        for position, body in zip(record.ends, record.appends, strict=True):
            if _SIGN not in body:
                parts.append(body)
                continue
            offset = b'"%b"' % str(_offset(page.eras, position)).encode()
            for part in messages(body):
                for raw in part:
                    message = bytes(raw)
                    parts.append(marked(message, offset) if _SIGN in message else message)
                    looked += len(message)
                if looked >= SLICE_BYTES or len(part) >= AT_A_TIME:
                    looked = 0
                    yield
    page.encoded["content"] = b"[" + b",".join(parts) + b"]"


def _offset(eras: Sequence[Offset], position: int) -> Offset:
    """Where an append ends."""
    return next(Offset(era.generation, position) for era in reversed(eras) if era.position < position)


def marked(message: bytes, offset: bytes) -> bytes:
    """A message, with the offset (JSON) in its headers if it is an event."""
    try:
        text = bytes(_message(message).headers)
        headers = _headers(text)
        is_told = headers.offset is not msgspec.UNSET
        if type(headers.operation) is str or (type(headers.control) is str and not is_told):
            told = _encode(_fields(text) | {"offset": msgspec.Raw(offset)}) if is_told else _with(text, offset)
            return _exchanged(message, text, told)
    except (msgspec.DecodeError, RecursionError):
        pass  # No object, or its headers are none; or it is of a kind that this decoder does not take.
    return message


def _with(headers: bytes, offset: bytes) -> bytes:
    return b'%b,"offset":%b}' % (headers[:-1], offset)


def _exchanged(message: bytes, headers: bytes, told: bytes) -> bytes:
    """The message with other headers, and otherwise byte by byte as it is."""
    # They come last, as libraries write them. Nothing else that ends a message looks so: it has a brace more.
    if message.endswith(b'"headers":%b}' % headers):
        return b"%b%b}" % (message[: -1 - len(headers)], told)
    at = message.find(headers)
    for _ in range(TRIES):
        changed = b"%b%b%b" % (message[:at], told, message[at + len(headers) :])
        if bytes(_message(changed).headers) == told:
            return changed
        at = message.find(headers, at + 1)
        if at < 0:
            break
    return message
