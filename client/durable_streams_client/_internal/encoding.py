"""Conversion of user data and tokens to their wire form. Performs no I/O."""

import json
import re
from typing import Any

from durable_streams_client.errors import UnavailableError
from durable_streams_client.types import Page, Token, is_json

_DECODER = json.JSONDecoder()
_SPACE = re.compile(r"[ \t\r\n,]*")
_TOKEN = re.compile(r'("[^"\\]*(?:\\.[^"\\]*)*")|[ \t\r\n]+')
"""A JSON string (group 1), or whitespace outside strings."""


def encode(data: Any, content_type: str) -> bytes:
    """Return the request body for appending ``data`` to a stream of this content type.

    Raises:
        TypeError, ValueError: ``data`` cannot be stored in such a stream.
    """
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    if is_json(content_type):
        return b"[" + message(data) + b"]"  # Wrap it, so that a list is stored as one message.
    if isinstance(data, str):
        return data.encode()
    raise TypeError(f"a {content_type} stream accepts bytes or str, not {type(data).__name__}")


def message(data: Any) -> bytes:
    """Serialize one message as compact JSON."""
    return json.dumps(data, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()


def dumped(value: Any, separators: tuple[str, str] | None = None, *, strict: bool = False) -> bytes:
    """Serialize a JSON value as UTF-8, falling back to ASCII escapes if it contains lone surrogates.

    With ``strict``, NaN and infinity raise ValueError. They can come from valid JSON: ``1e999`` parses as infinity.
    """
    try:
        return json.dumps(value, ensure_ascii=False, separators=separators, allow_nan=not strict).encode()
    except UnicodeEncodeError:
        return json.dumps(value, separators=separators, allow_nan=not strict).encode()


def token(text: str) -> str:
    """Return a bearer token unchanged, or raise ValueError if it cannot be sent in a header."""
    if not re.fullmatch("[!-~]+", text):
        raise ValueError("invalid token: must be non-empty printable ASCII without whitespace; check for a newline")
    return text


def asked(given: Token) -> str:
    """Return the current token, calling the provider if it is a function.

    Raises:
        UnavailableError: The provider failed or returned an invalid token. A later call may succeed.
    """
    if not callable(given):
        return given
    try:
        return token(given())
    except Exception as error:
        why = f"{type(error).__name__}: {error}"
        raise UnavailableError(f"the token provider failed: {why}; nothing was sent") from error


def encode_record(record: Any, content_type: str) -> bytes:
    """Encode one record of a producer batch.

    Raises:
        TypeError, ValueError: The record is empty or cannot be stored in a stream of this content type.
    """
    if type(record) is bytes:
        data = record
    elif is_json(content_type) and not isinstance(record, bytes | bytearray | memoryview):
        return message(record)
    else:
        data = encode(record, content_type)
    if not data:
        raise ValueError("a record must not be empty")
    return data


def messages_of(page: Page) -> list[bytes]:
    """Split a JSON page into its messages, byte for byte, except that multi-line messages are minified."""
    text = page.data.decode()
    found: list[bytes] = []
    at = 1
    while (at := _SPACE.match(text, at).end()) < len(text) - 1:  # type: ignore[union-attr]
        _, end = _DECODER.raw_decode(text, at)
        each = text[at:end]
        # Slice the text rather than re-encode it, to preserve number formatting and duplicate keys.
        found.append((_TOKEN.sub(r"\1", each) if "\n" in each or "\r" in each else each).encode())
        at = end
    return found
