"""Mapping of URLs to stream paths. A path is decoded once; ambiguous paths and path traversal are rejected.

``%2F`` is a slash, so ``a%2Fb`` and ``a/b`` are the same stream (clients encode IDs with ``encodeURIComponent``). A
path is rejected if it is too long or contains an empty segment, a ``.`` or ``..`` segment in any encoding, a control
character, invalid UTF-8 or invalid percent-encoding. The first segment ``__ds`` is reserved for control APIs
(PROTOCOL 6).
"""

import re
from collections.abc import Iterable
from urllib.parse import quote, unquote_to_bytes

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.validation import BadRequest

PREFIX = b"/v1/stream/"
LIST_PATHS = (PREFIX, PREFIX[:-1])
"""The URL paths of the stream listing."""
CONTROL_PREFIX = b"/v1/stream/__ds/"
"""The prefix of the subscription API. Clients cannot create streams under it (PROTOCOL 6)."""
OPENAPI = b"/openapi.json"
JS_MODULE = b"/durable-streams.js"
CONSOLE = b"/console/"
_INVALID_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def decode_url_path(raw_path: bytes, max_bytes: int) -> str:
    """Return the stream path in a URL path, or the empty string if that is outside ``PREFIX``. Raises BadRequest."""
    return stream_path(raw_path[len(PREFIX) :], max_bytes) if raw_path.startswith(PREFIX) else ""


def stream_path(encoded: bytes, max_bytes: int, field: str = "path") -> str:
    """Decode and validate the part of a URL path after ``/v1/stream/``.

    Raises:
        BadRequest: The path is invalid (see the module docstring). The error names ``field``.
    """
    if _INVALID_ESCAPE.search(encoded):
        raise BadRequest(field, "has a '%' that is not followed by two hexadecimal digits")
    raw = unquote_to_bytes(encoded)
    if len(raw) > max_bytes:
        raise validation.path_too_long(field, max_bytes)
    try:
        path = raw.decode()
    except UnicodeDecodeError:
        raise BadRequest(field, "is not UTF-8") from None
    return validation.validate_path(path, field, max_bytes)


def source_path(value: bytes, roots: Iterable[bytes], max_bytes: int) -> str:
    """Return the stream path in Stream-Forked-From, which holds the URL path of a local stream (PROTOCOL 4.2).

    Args:
        value: The header value.
        roots: The mount points under which clients may see this application; see :func:`split_mount`.
        max_bytes: The maximum length of the decoded stream path.

    Raises:
        BadRequest: The value is not the URL path of a stream.
    """
    field = "Stream-Forked-From"
    for _, rest in (split_mount(value, root, (PREFIX,)) for root in roots):
        if rest.startswith(PREFIX):
            return stream_path(rest[len(PREFIX) :], max_bytes, field)
    raise BadRequest(field, "must be the path of a stream on this server, such as /v1/stream/source")


def split_mount(raw: bytes, root: bytes, prefixes: tuple[bytes, ...]) -> tuple[bytes, bytes]:
    """Split a path into the mount point, as clients see it, and the remainder. Both are percent-encoded.

    Servers and frameworks disagree on how much of ``root_path`` the path includes: all of it (uvicorn, Starlette), only
    a suffix because a proxy stripped the rest (FastAPI's ``root_path`` with a mount under it), or none. This function
    strips the longest suffix of ``root_path`` that leaves a path that the application serves.

    Args:
        raw: The percent-encoded path.
        root: ``root_path`` as UTF-8, not percent-encoded.
        prefixes: The path prefixes that the application serves.
    """
    root = root.rstrip(b"/")
    start = 0
    while 0 <= start < len(root):
        end = _match_root(raw, root[start:])
        if end is not None and ((raw[end:] + b"/").startswith(prefixes) or raw[end:] in (b"", b"/")):
            return quote(root[:start]).encode() + raw[:end], raw[end:]
        start = root.find(b"/", start + 1)
    return quote(root).encode(), raw


def _match_root(raw: bytes, root: bytes) -> int | None:
    """Return the index just after the leading segments of ``raw`` that spell ``root`` in any encoding, or None."""
    index = len(root)
    if not raw.startswith(root) or raw[index : index + 1] not in (b"", b"/"):
        index = _encoded_prefix_length(raw, root)
    return index if index >= 0 and raw[index : index + 1] in (b"", b"/") else None


def _encoded_prefix_length(raw: bytes, root: bytes) -> int:
    """Return the length of the prefix of ``raw`` that decodes to ``root``, or -1 if there is none."""
    index = 0
    for byte in root:
        width = 3 if raw[index : index + 1] == b"%" else 1
        if unquote_to_bytes(raw[index : index + width]) != bytes([byte]):
            return -1
        index += width
    return index
