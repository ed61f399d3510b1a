"""Size limits for every request message and field, derived from the protobuf descriptors. No I/O.

The limits apply before any handler sees a value, so a new field is bounded without further code. Handlers apply their
own, tighter rules afterwards.
"""

from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest, path_too_long
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_proto.v1.streams_pb2 import FollowRequestBatch, WriteRequestBatch

MAX_FIELD_LENGTH = 8 * KIB
"""Maximum length of a string or bytes field. It equals the limit of an HTTP request target and of a token."""
MAX_ITEMS = 16_384
"""Maximum number of strings or messages in a repeated field. Only the message size limits repeated numbers."""
PAYLOAD_FIELDS = frozenset({"body", "final_message", "payload"})
"""Names of the fields that carry data. Only the listener's message size and their handlers limit them."""
MAX_CONTROL_MESSAGE_BYTES = 2 * MIB
"""Maximum size of a message type without a payload field. It fits a thousand paths with their offsets."""
MAX_UNSCANNED_BYTES = 512 * KIB
MAX_WIRE_FIELDS = 50_000
"""A message larger than ``MAX_UNSCANNED_BYTES`` is parsed only if it has at most this many fields in total.

An empty submessage takes 2 bytes on the wire and about 50 when parsed, so 16 MiB of them would take 400 MB.
"""
PARSED_REQUEST_BYTES = 256
"""Estimated memory of one request in a parsed batch, in addition to its size on the wire, which can be 2 bytes."""

_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_SIZES = {1: 8, 5: 4}
_MAX_VARINT_BITS = 70
_SIZED_TYPES = (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_MESSAGE)


def decode_request(message_type: type[Message], data: bytes) -> Message:
    """Parse a request message within the limits.

    The requests of a ``Write`` or ``Follow`` batch fail one by one, so the caller applies :func:`check_fields` to each.

    Raises:
        BadRequest: The message is malformed, or it or one of its fields is too large.
    """
    descriptor: Any = message_type.DESCRIPTOR
    if len(data) > MAX_CONTROL_MESSAGE_BYTES and not _has_payload(descriptor):
        raise BadRequest("request", f"is larger than {MAX_CONTROL_MESSAGE_BYTES} bytes", TOO_LARGE)
    try:
        if len(data) > MAX_UNSCANNED_BYTES:
            _count_fields(descriptor, data, 0, len(data), MAX_WIRE_FIELDS)
        message = message_type.FromString(data)
    except DecodeError, LookupError, RecursionError:
        raise BadRequest("request", f"is not a valid {descriptor.name} message") from None
    if isinstance(message, WriteRequestBatch | FollowRequestBatch):
        _check_count("requests", len(message.requests))
    elif len(data) > MAX_FIELD_LENGTH:
        check_fields(message)
    return message


def check_fields(message: Message, prefix: str = "") -> None:
    """Raise BadRequest if a field of ``message`` or of a nested message is too long or has too many items."""
    for field, value in message.ListFields():
        if field.type not in _SIZED_TYPES or field.name in PAYLOAD_FIELDS:
            continue
        name = prefix + field.name
        items = value if field.is_repeated else (value,)
        _check_count(name, len(items))
        for item in items:
            if isinstance(item, Message):
                if item.ByteSize() > MAX_FIELD_LENGTH:
                    check_fields(item, f"{name}.")
            elif len(item) > MAX_FIELD_LENGTH:
                if field.name == "path":
                    raise path_too_long(name, MAX_FIELD_LENGTH)
                raise BadRequest(name, f"is longer than {MAX_FIELD_LENGTH} bytes")


def _check_count(name: str, count: int) -> None:
    if count > MAX_ITEMS:
        raise BadRequest(name, f"has more than {MAX_ITEMS} items")


@cache
def _has_payload(descriptor: Descriptor) -> bool:
    return any(
        field.name in PAYLOAD_FIELDS or (field.message_type is not None and _has_payload(field.message_type))
        for field in descriptor.fields
    )


def _count_fields(descriptor: Descriptor, data: bytes, position: int, end: int, remaining: int) -> int:
    """Subtract the number of fields in ``data[position:end]`` from ``remaining``, and return the result.

    Raises:
        BadRequest: There are more than ``remaining`` fields.
        DecodeError, LookupError: The data is malformed.
    """
    fields = descriptor.fields_by_number
    while position < end:
        remaining -= 1
        if remaining < 0:
            raise BadRequest("request", f"has more than {MAX_WIRE_FIELDS} fields", TOO_LARGE)
        tag, position = _read_varint(data, position)
        if tag & 7 == _VARINT:
            _, position = _read_varint(data, position)
        elif tag & 7 == _LENGTH_DELIMITED:
            size, position = _read_varint(data, position)
            field = fields.get((tag & 0xFFFFFFFF) >> 3)
            if field is not None and field.message_type is not None:
                remaining = _count_fields(field.message_type, data, position, position + size, remaining)
            position += size
        else:
            position += _FIXED_SIZES[tag & 7]
    return remaining


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    while (byte := data[position]) & 0x80:
        value |= (byte & 0x7F) << shift
        position = position + 1
        shift = shift + 7
        if shift >= _MAX_VARINT_BITS:
            raise DecodeError("varint is too long")
    return value | byte << shift, position + 1
