"""Injection of ``headers.offset`` into Durable State events for HTTP readers. Pure.

The protocol does not specify this, but the reference server does it and the official state library relies on it. A
change event gets the end offset of the append that stored it, which replaces any offset that the writer set. A control
event keeps an offset that it already has, because that value has its own meaning. Everything outside the event's
headers is preserved byte for byte.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.streams.json_mode import AT_A_TIME, SLICE_BYTES, messages
from durable_streams_cluster.streams.offsets import Offset

TRIES = 4
"""The bytes of an event's headers can also occur elsewhere in the event. At most this many occurrences are tried."""
_SIGN = b'"headers"'


class _Message(msgspec.Struct, gc=False):
    """The only field of a message that is decoded. Skipping the other fields is almost free."""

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
    """Return whether the page may still need offset injection."""
    return bool(page.eras) and "content" not in page.encoded


def mark(page: Page) -> Iterator[None]:
    """Inject offsets and cache the content on the page for all its readers. Yield between slices (see ``pages``)."""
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
    """Return the offset of the append that ends at ``position``."""
    return next(Offset(era.generation, position) for era in reversed(eras) if era.position < position)


def marked(message: bytes, offset: bytes) -> bytes:
    """Return the message with the JSON-encoded ``offset`` in its headers, or unchanged if it is not an event."""
    try:
        text = bytes(_message(message).headers)
        headers = _headers(text)
        is_told = headers.offset is not msgspec.UNSET
        if type(headers.operation) is str or (type(headers.control) is str and not is_told):
            told = _encode(_fields(text) | {"offset": msgspec.Raw(offset)}) if is_told else _with(text, offset)
            return _exchanged(message, text, told)
    except (msgspec.DecodeError, RecursionError):
        pass  # The message or its headers are not an object, or this decoder does not support the message.
    return message


def _with(headers: bytes, offset: bytes) -> bytes:
    return b'%b,"offset":%b}' % (headers[:-1], offset)


def _exchanged(message: bytes, headers: bytes, told: bytes) -> bytes:
    """Return the message with its headers replaced and all other bytes unchanged."""
    # Libraries write the headers last. Nested headers cannot match here, because one more brace would follow them.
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
