"""Validation of the request target and ``Host`` header, and construction of the ASGI scope."""

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import unquote

import httptools

Scope = dict[str, Any]

_HOST = re.compile(rb"[A-Za-z0-9.\-:\[\]_%~]*")


def is_valid_host(value: bytes) -> bool:
    """Return whether the value is a valid ``Host`` header. An empty value is allowed (RFC 9112 3.2)."""
    return _HOST.fullmatch(value) is not None


def split_target(target: bytes) -> tuple[bytes, bytes]:
    """Split a request target into path and query. Raises ``httptools.HttpParserInvalidURLError``."""
    if target.startswith(b"/") and b"#" not in target:
        path, _, query = target.partition(b"?")
        return path, query
    url = httptools.parse_url(target)  # Handles the absolute form and rejects invalid targets.
    return url.path or b"/", url.query or b""


def build_scope(method: bytes, target: bytes, version: str, headers: list[tuple[bytes, bytes]]) -> Scope:
    """Build an ASGI scope without its connection fields. Raises as :func:`split_target` does."""
    raw_path, query = split_target(target)
    path = raw_path.decode("ascii")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": version,
        "root_path": "",
        "headers": headers,
        "method": method.decode("ascii"),
        "path": unquote(path) if "%" in path else path,
        "raw_path": raw_path,
        "query_string": query,
        "state": {},
    }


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
