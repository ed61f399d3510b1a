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
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.streams.json_mode import BATCH_BYTES, BATCH_MESSAGES, iter_message_batches
from durable_streams_cluster.streams.offsets import Offset

MAX_REPLACE_ATTEMPTS = 4
"""The bytes of an event's headers can also occur elsewhere in the event. At most this many occurrences are tried."""
MAX_REPLACE_BYTES = 8 * MIB
"""Each of those attempts parses the whole event. Together they parse at most this much."""
MAX_HEADERS_BYTES = 16 * KIB
"""Maximum size of the headers that are decoded. A message with larger headers is served unchanged."""
_HEADERS_KEY = b'"headers"'


class _Message(msgspec.Struct, gc=False):
    """The only field of a message that is decoded. Skipping the other fields is almost free."""

    headers: msgspec.Raw = msgspec.Raw()


class _Headers(msgspec.Struct, gc=False):
    operation: Any = None
    control: Any = None
    offset: Any = msgspec.UNSET


_decode_message = msgspec.json.Decoder(_Message).decode
_decode_headers = msgspec.json.Decoder(_Headers).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


def needs_offsets(page: Page) -> bool:
    """Return whether the page may still need offset injection."""
    return bool(page.generation_starts) and "content" not in page.encoded


def inject_offsets(page: Page) -> Iterator[None]:
    """Inject offsets and cache the content and the new length of each append on the page.

    Yield between slices (see ``pages``).
    """
    if not needs_offsets(page) or not any(_HEADERS_KEY in record.body for record in page.records):
        return
    parts: list[bytes] = []
    lengths: list[int] = []
    scanned_bytes = scanned_messages = 0
    for record in page.records:
        for position, body in zip(record.ends, record.appends, strict=True):
            if _HEADERS_KEY not in body:
                parts.append(body)
                lengths.append(len(body))
                continue
            first_part = len(parts)
            offset = b'"%b"' % str(_end_offset(page.generation_starts, position)).encode()
            for batch in iter_message_batches(body):
                messages = [
                    inject_offset(message, offset) if _HEADERS_KEY in message else message
                    for message in map(bytes, batch)
                ]
                if messages:
                    parts.append(b",".join(messages))
                scanned_bytes += len(parts[-1]) if messages else BATCH_BYTES
                scanned_messages += len(messages)
                if scanned_bytes >= BATCH_BYTES or scanned_messages >= BATCH_MESSAGES:
                    scanned_bytes = scanned_messages = 0
                    yield
            lengths.append(sum(len(part) + 1 for part in parts[first_part:]) - 1)
    page.encoded["lengths"] = _encode(lengths)
    page.encoded["content"] = b"[%b]" % b",".join(parts)


def _end_offset(generation_starts: Sequence[Offset], position: int) -> Offset:
    """Return the offset of the append that ends at ``position``."""
    return next(
        Offset(start.generation, position) for start in reversed(generation_starts) if start.position < position
    )


def inject_offset(message: bytes, offset: bytes) -> bytes:
    """Return the message with the JSON-encoded ``offset`` in its headers, or unchanged if it is not an event."""
    try:
        raw_headers = bytes(_decode_message(message).headers)
        if len(raw_headers) > MAX_HEADERS_BYTES:
            return message
        headers = _decode_headers(raw_headers)
        has_offset = headers.offset is not msgspec.UNSET
        if type(headers.operation) is str or (type(headers.control) is str and not has_offset):
            new_headers = (
                _encode(_decode_fields(raw_headers) | {"offset": msgspec.Raw(offset)})
                if has_offset
                else _add_offset(raw_headers, offset)
            )
            return _replace_headers(message, raw_headers, new_headers)
    except msgspec.DecodeError, RecursionError:
        pass  # The message or its headers are not an object, or this decoder does not support the message.
    return message


def _add_offset(headers: bytes, offset: bytes) -> bytes:
    return b'%b,"offset":%b}' % (headers[:-1], offset)


def _replace_headers(message: bytes, headers: bytes, new_headers: bytes) -> bytes:
    """Return the message with its headers replaced and all other bytes unchanged."""
    # Libraries write the headers last. Nested headers cannot match here, because one more brace would follow them.
    if message.endswith(b'"headers":%b}' % headers):
        return b"%b%b}" % (message[: -1 - len(headers)], new_headers)
    if message.count(headers) == 1:
        return message.replace(headers, new_headers)
    index = message.find(headers)
    for _ in range(min(MAX_REPLACE_ATTEMPTS, MAX_REPLACE_BYTES // len(message))):
        candidate = b"%b%b%b" % (message[:index], new_headers, message[index + len(headers) :])
        if bytes(_decode_message(candidate).headers) == new_headers:
            return candidate
        index = message.find(headers, index + 1)
        if index < 0:
            break
    return message
