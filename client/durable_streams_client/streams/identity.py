"""The stream ID that keeps a writer's data out of a later stream at the same path."""

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.types import HeadResult


def require_stream_id(head: HeadResult, path: str) -> str:
    """Return the ID of the stream at ``path``.

    Raises:
        DurableStreamError: The response has no ID.
    """
    if not head.stream_id:
        raise DurableStreamError(
            f"cannot write to {path!r}: the response to HEAD lacks the Stream-Id header; "
            "a proxy must forward the header, and must not turn HEAD into GET"
        )
    return head.stream_id
