"""Validation of the request target and ``Host`` header, and removal of upgrade offers."""

import re
from collections.abc import Iterable

import httptools

_FRAGMENT_DELIMITER = ord("#")  # Searching for an integer is several times faster than searching for bytes.
_HOST = re.compile(rb"[A-Za-z0-9.\-:\[\]_%~]*")


def is_valid_host(value: bytes) -> bool:
    """Return whether the value is a valid ``Host`` header. An empty value is allowed (RFC 9112 3.2)."""
    return _HOST.fullmatch(value) is not None


def split_target(target: bytes) -> tuple[bytes, bytes]:
    """Return the percent-encoded path and the query. Raises ``httptools.HttpParserInvalidURLError``."""
    if _FRAGMENT_DELIMITER in target:  # A target has no fragment (RFC 9112 3.2). Dropping it would change the path.
        raise httptools.HttpParserInvalidURLError("the request target contains '#'")
    if target[:1] == b"/":
        raw_path, _, query = target.partition(b"?")
    else:
        url = httptools.parse_url(target)  # Handles the absolute form and rejects invalid targets.
        raw_path = url.path or b"/"
        query = url.query or b""
    if not raw_path.isascii():
        raise httptools.HttpParserInvalidURLError("the path is not ASCII")
    return raw_path, query


def without_upgrade(line: bytes, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Serialize a request head without its protocol upgrade offer."""
    head = [line, b"\r\n"]
    for name, value in headers:
        if name == b"connection":
            tokens = [token for token in value.split(b",") if token.strip().lower() != b"upgrade"]
            head.append(b"connection: %s\r\n" % b",".join(tokens))
        elif name != b"upgrade":
            head.append(b"%s: %s\r\n" % (name, value))
    return b"".join([*head, b"\r\n"])
