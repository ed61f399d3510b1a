"""Upper bounds on the length of request fields, which the transports apply before they send a request.

A server closes the connection or fails the whole RPC if a request is far too large. The client would take that for an
outage. The bounds exceed every server's limits, so that the server reports a value that is only slightly too long.
"""

from durable_streams_client.errors import BadRequestError

MAX_FIELD_LENGTH = 16 * 1024
"""The bound on a path, an ID, an offset and any other field that is not a body."""
MAX_HEADER_LENGTH = 64 * 1024
"""The bound on a token or a custom header. A proxy may accept a longer one than the server, and remove it."""
MAX_CONTROL_BYTES = 2 * 1024 * 1024
"""The bound on a whole request that carries no stream data."""

_PATH_FIELDS = ("path", "prefix", "source")


def check_length(field: str, value: str | bytes) -> None:
    """Raise BadRequestError if a field is longer than ``MAX_FIELD_LENGTH``."""
    if len(value) > MAX_FIELD_LENGTH:
        unit = "characters" if isinstance(value, str) else "bytes"
        raise BadRequestError(
            f"{field} is longer than any server accepts: it has {len(value)} {unit} and starts with {value[:20]!r}",
            field,
            "path_too_long" if field in _PATH_FIELDS else "",
        )


def check_control_size(size_bytes: int) -> None:
    """Raise BadRequestError if a request without stream data is larger than ``MAX_CONTROL_BYTES``."""
    if size_bytes > MAX_CONTROL_BYTES:
        raise BadRequestError(
            f"the request has {size_bytes} bytes, which is more than any server accepts; name fewer streams in it"
        )
