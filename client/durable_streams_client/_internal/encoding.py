"""Conversion of user data and tokens to their wire form. Performs no I/O."""

import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any

from durable_streams_client._internal import json_text
from durable_streams_client._internal.lengths import (
    MAX_HEADER_LENGTH,
)
from durable_streams_client.errors import UnavailableError
from durable_streams_client.types import Metadata, Page, Token, is_json

MAX_METADATA_BYTES = 4096

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)
_CHARSET = re.compile(r';\s*charset="?([^";\s]+)', re.IGNORECASE)
_NOT_PRINTABLE_ASCII = re.compile("[^ -~]+")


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
        return _encode_text(data, content_type)
    raise TypeError(f"a {content_type} stream accepts bytes or str, not {type(data).__name__}")


def encode_final_message(message: Any, content_type: str) -> bytes:
    """Encode the final message of a writer lease like an append. None becomes an empty body, which means no message."""
    return b"" if message is None else encode(message, content_type)


def _encode_text(text: str, content_type: str) -> bytes:
    """Encode text as UTF-8. Raise ValueError if readers would decode it differently, given the declared charset."""
    data = text.encode()
    if ";" in content_type and (charset := _CHARSET.search(content_type)):
        try:
            is_compatible = data.decode(charset[1]) == text
        except LookupError, UnicodeDecodeError:
            is_compatible = False
        if not is_compatible:
            raise ValueError(f"text is stored as UTF-8, but the stream's charset is {charset[1]}; pass encoded bytes")
    return data


def encode_json(data: Any) -> bytes:
    """Serialize one message as compact JSON.

    Raises:
        TypeError: A value has no JSON form, or a key is not a string. Readers would get the key as a string, and only
            one of the values of ``{1: "a", "1": "b"}``.
        ValueError: A number is not finite, or a string has a lone surrogate.
    """
    encoded = _ENCODER.encode(data).encode()  # This also rejects cycles, so the loop below ends.
    values = [data]
    for value in values:
        if isinstance(value, dict):
            for key in value:
                if not isinstance(key, str):
                    raise TypeError(f"JSON object keys must be str, not {type(key).__name__}: {key!r}")
            values += value.values()
        elif isinstance(value, (list, tuple)):
            values += value
    return encoded


def encode_metadata(metadata: Metadata) -> str:
    """Serialize user metadata as compact ASCII JSON, which is valid in an HTTP header.

    Raises:
        TypeError, ValueError: ``metadata`` has no JSON form, or is too large.
    """
    if isinstance(metadata, bytes):
        check_json(metadata, "metadata")
        text = json_text.minify(metadata.decode())
    elif isinstance(metadata, Mapping):
        text = encode_json(dict(metadata)).decode()
    else:
        raise TypeError(f"metadata must be a mapping or the bytes of a JSON object, not {type(metadata).__name__}")
    text = _NOT_PRINTABLE_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)
    if len(text) > MAX_METADATA_BYTES:  # A much larger request would fail its whole connection.
        raise ValueError(f"metadata has {len(text)} bytes as ASCII JSON, but the limit is {MAX_METADATA_BYTES}")
    return text


def check_json(data: bytes, name: str, *, any_depth: bool = False) -> None:
    """Raise ValueError unless ``data`` is exactly one JSON value in UTF-8. The message calls the data ``name``.

    With ``any_depth``, only the server limits the nesting.
    """
    try:
        json_text.validate(data.decode(), any_depth=any_depth)
    except RecursionError:
        raise ValueError(f"{name} is not JSON: nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"{name} is not JSON: {error}") from None


def dump_json(value: Any, separators: tuple[str, str] | None = None, *, strict: bool = False) -> bytes:
    """Serialize a JSON value as UTF-8, falling back to ASCII escapes if it contains lone surrogates.

    With ``strict``, NaN and infinity raise ValueError. They can come from valid JSON: ``1e999`` parses as infinity.
    """
    try:
        return _get_encoder(separators, strict=strict).encode(value).encode()
    except UnicodeEncodeError:
        return json.dumps(value, separators=separators, allow_nan=not strict).encode()


@cache  # `json.dumps` would build an encoder for every value.
def _get_encoder(separators: tuple[str, str] | None, *, strict: bool) -> json.JSONEncoder:
    return json.JSONEncoder(ensure_ascii=False, separators=separators, allow_nan=not strict)


def validate_token(text: str) -> str:
    """Return a bearer token unchanged, or raise ValueError if it cannot be sent in a header."""
    if len(text) > MAX_HEADER_LENGTH:
        raise ValueError(f"invalid token: it has {len(text)} characters, which is more than any server accepts")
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


class SerializedJson(bytes):
    """Bytes that the SDK has serialized or checked, so that they are known to be exactly one JSON value."""

    __slots__ = ()


def encode_record(record: Any, content_type: str) -> bytes:
    """Encode one record of a producer batch.

    Raises:
        TypeError, ValueError: The record is empty or cannot be stored in a stream of this content type.
    """
    if type(record) is SerializedJson:
        return record
    is_json_stream = is_json(content_type)
    if is_json_stream and not isinstance(record, bytes | bytearray | memoryview):
        return encode_json(record)
    data = record if type(record) is bytes else encode(record, content_type)
    if not data:
        raise ValueError("a record must not be empty")
    if is_json_stream:
        # The server sees only the joined batch, in which `1,2` is two messages, and `[1` followed by `2]` is one.
        check_json(data, "the record")
    return data


def split_messages(page: Page) -> list[bytes]:
    """Split a JSON page into its messages, byte for byte, except that multi-line messages are minified."""
    return [
        (json_text.minify(message) if "\n" in message or "\r" in message else message).encode()
        for message in json_text.split_values(page.data.decode())
    ]
