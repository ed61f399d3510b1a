"""The references with which a request names stored messages instead of uploading them.

``previousMessageId`` stands for the conversation up to and including that message. A string in ``messages`` stands for
the stored message with that ID. A reference removes nothing: a request lists its removals in ``removedIds``.
"""

from collections.abc import Callable
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.input import validate_message_count
from durable_streams_client.ai.chats.json_validation import require_distinct_ids, validate_json, validate_messages


def validate_change(request: Chunk, is_message: Callable[[Any], bool]) -> None:
    """Raise ``RequestError`` unless the messages, the references and the removals of a request are well-formed."""
    previous_id = request.get("previousMessageId", "")
    if not isinstance(previous_id, str):
        raise RequestError('"previousMessageId" must be a string')
    removed_ids = request.get("removedIds", [])
    if not isinstance(removed_ids, list) or not all(isinstance(key, str) for key in removed_ids):
        raise RequestError('"removedIds" must be an array of message IDs')
    messages: Any = request.get("messages")
    uploaded = [item for item in messages if not isinstance(item, str)] if isinstance(messages, list) else None
    has_only_references = uploaded == [] and bool(previous_id or messages)
    if not has_only_references:
        validate_messages(uploaded, is_message)
    validate_message_count(messages)
    validate_json({**request, "messages": []})


def resolve_references(request: Chunk, conversation: list[Any]) -> list[Any] | None:
    """Return the messages of a request with its references resolved, or None if ``conversation`` lacks one of them.

    Raises:
        RequestError: A message occurs twice.
    """
    stored_by_id = {message["id"]: message for message in conversation}
    resolved = []
    if previous_id := request.get("previousMessageId"):
        if previous_id not in stored_by_id:
            return None
        resolved = conversation[: list(stored_by_id).index(previous_id) + 1]
    for item in request["messages"]:
        message = stored_by_id.get(item) if isinstance(item, str) else item
        if message is None:
            return None
        resolved.append(message)
    require_distinct_ids(resolved)
    return resolved
