"""Conversion of user data and tokens to their wire form. Performs no I/O."""

import json
import re
from typing import Any

from durable_streams_client.errors import UnavailableError
from durable_streams_client.types import Page, Token, is_json

_DECODER = json.JSONDecoder()
_SEPARATORS = re.compile(r"[ \t\r\n,]*")
_STRING_OR_WHITESPACE = re.compile(r'("[^"\\]*(?:\\.[^"\\]*)*")|[ \t\r\n]+')
"""A JSON string (group 1), or whitespace outside strings."""


def encode(data: Any, content_type: str) -> bytes:
    """Return the request body for appending ``data`` to a stream of this content type.

    Raises:
        TypeError, ValueError: ``data`` cannot be stored in such a stream.
    """
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    if is_json(content_type):
        return b"[" + encode_json(data) + b"]"  # Wrap it, so that a list is stored as one message.
    if isinstance(data, str):
        return data.encode()
    raise TypeError(f"a {content_type} stream accepts bytes or str, not {type(data).__name__}")


def encode_json(data: Any) -> bytes:
    """Serialize one message as compact JSON."""
    return json.dumps(data, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()


def dump_json(value: Any, separators: tuple[str, str] | None = None, *, strict: bool = False) -> bytes:
    """Serialize a JSON value as UTF-8, falling back to ASCII escapes if it contains lone surrogates.

    With ``strict``, NaN and infinity raise ValueError. They can come from valid JSON: ``1e999`` parses as infinity.
    """
    try:
        return json.dumps(value, ensure_ascii=False, separators=separators, allow_nan=not strict).encode()
    except UnicodeEncodeError:
        return json.dumps(value, separators=separators, allow_nan=not strict).encode()


def validate_token(text: str) -> str:
    """Return a bearer token unchanged, or raise ValueError if it cannot be sent in a header."""
    if not re.fullmatch("[!-~]+", text):
        raise ValueError("invalid token: must be non-empty printable ASCII without whitespace; check for a newline")
    return text


def resolve_token(token: Token) -> str:
    """Return the current token, calling the provider if it is a function.

    Raises:
        UnavailableError: The provider failed or returned an invalid token. A later call may succeed.
    """
    if not callable(token):
        return token
    try:
        return validate_token(token())
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"
        raise UnavailableError(f"the token provider failed: {reason}; nothing was sent") from error


def encode_record(record: Any, content_type: str) -> bytes:
    """Encode one record of a producer batch.

    Raises:
        TypeError, ValueError: The record is empty or cannot be stored in a stream of this content type.
    """
    if type(record) is bytes:
        data = record
    elif is_json(content_type) and not isinstance(record, bytes | bytearray | memoryview):
        return encode_json(record)
    else:
        data = encode(record, content_type)
    if not data:
        raise ValueError("a record must not be empty")
    return data


def split_messages(page: Page) -> list[bytes]:
    """Split a JSON page into its messages, byte for byte, except that multi-line messages are minified."""
    text = page.data.decode()
    messages: list[bytes] = []
    position = 1
    while (position := _SEPARATORS.match(text, position).end()) < len(text) - 1:  # type: ignore[union-attr]
        _, end = _DECODER.raw_decode(text, position)
        raw = text[position:end]
        # Slice the text rather than re-encode it, to preserve number formatting and duplicate keys.
        messages.append((_STRING_OR_WHITESPACE.sub(r"\1", raw) if "\n" in raw or "\r" in raw else raw).encode())
        position = end
    return messages
