"""The JSON of requests: its limits, its validation and its comparison."""

from collections.abc import Callable
from typing import Any

from durable_streams_client.ai.chats.chunks import encode_chunk
from durable_streams_client.ai.chats.errors import RequestError

MAX_CHAT_BYTES = 64 * 1024 * 1024
"""The size beyond which a chat accepts no more requests, because each request holds the whole chat in memory."""
MAX_DEPTH = 100
"""The maximum nesting of a request. A much deeper message would exceed the recursion limit whenever it is read."""


def validate_messages(messages: Any, is_message: Callable[[Any], bool]) -> None:
    """Raise ``RequestError`` unless a value is a non-empty list of messages that can be stored and read again."""
    if not (isinstance(messages, list) and messages and all(map(is_message, messages))):
        raise RequestError('"messages" must be a non-empty array of UI messages, each with "id", "role" and "parts"')
    require_distinct_ids(messages)
    # The encoder holds the GIL, so one call for a large chat would stall the event loop even from a thread.
    for message in messages:
        validate_json({"messages": [message]})


def require_distinct_ids(messages: list[Any]) -> None:
    """Raise ``RequestError`` if two messages have the same ID."""
    if len({message["id"] for message in messages}) < len(messages):
        raise RequestError("each message must have a different ID")


def validate_json(request: dict[str, Any]) -> None:
    """Raise ``RequestError`` if a request is too deeply nested, or has a value that JSON cannot represent."""
    if exceeds_depth(request, MAX_DEPTH):
        raise RequestError(f"the request must not be nested more than {MAX_DEPTH} levels deep")
    try:
        encode_chunk(request)
    except ValueError as error:
        raise RequestError(f"the request is not valid JSON: {error}") from error


def exceeds_depth(value: Any, depth: int) -> bool:
    """Return whether a JSON value is nested more than ``depth`` levels deep."""
    if not isinstance(value, dict | list | tuple):
        return False
    children = value.values() if isinstance(value, dict) else value
    return depth == 0 or any(exceeds_depth(child, depth - 1) for child in children)


def is_same(first: Any, second: Any) -> bool:
    """Return whether two JSON values are equal. Unlike ``==``, this distinguishes true from 1 and false from 0."""
    if first is second:
        return True
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(is_same(value, second[name]) for name, value in first.items())
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(is_same, first, second))
    return first == second and isinstance(first, bool) == isinstance(second, bool)
