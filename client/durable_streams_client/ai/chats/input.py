"""The limits on what a page can store, and the common parts of both frontends' allow lists."""

from collections.abc import Container, Iterable, Sequence, Sized
from http import HTTPStatus
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.errors import RequestError

DENIAL_PREFIX = "The tool call was denied, so the tool did not run. The reason given: "
"""The label of a page's reason, which frameworks make the whole result of a denied call."""
_MAX_MESSAGES = 10_000
_MAX_QUESTION_VALUES = 250_000
"""The maximum number of JSON values in all versions of a chat's user messages."""
_MAX_CHAT_VALUES = 1_000_000
_RESERVED_METADATA_KEYS = ("tanstack", "pydantic_ai")
"""The keys of a message's metadata that frameworks interpret. All others belong to the application."""


def validate_message_count(messages: Sized) -> None:
    """Raise ``RequestError`` if a request or a conversation has too many messages."""
    if len(messages) > _MAX_MESSAGES:
        text = f"The chat would exceed {_MAX_MESSAGES} messages. Start a new chat."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def require_capacity(conversation: Sequence[Chunk], stored: Iterable[Chunk]) -> None:
    """Raise ``RequestError`` unless the conversation of a request fits within the limits of a chat.

    Args:
        conversation: The messages after the request.
        stored: All stored messages, including the removed versions, oldest first.
    """
    validate_message_count(conversation)
    questions = []
    latest: dict[str, Chunk] = {}
    for message in (*stored, *conversation):
        if message["role"] == "user" and message != latest.get(message["id"]):
            questions.append(message)
            latest[message["id"]] = message
    if count_values(questions) > _MAX_QUESTION_VALUES:
        limit = f"{_MAX_QUESTION_VALUES} JSON values"
        text = f"Your messages would exceed {limit}. Send a smaller message, or start a new chat."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def validate_chat_value_count(count: int) -> None:
    """Raise ``RequestError`` if a chat would store too many JSON values. Each load holds all of them in memory."""
    if count > _MAX_CHAT_VALUES:
        text = f"The chat would exceed {_MAX_CHAT_VALUES} JSON values. Send a smaller message, or start a new chat."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def count_values(root: object) -> int:
    """Count the values in a JSON value. Stop as soon as the count exceeds every limit."""
    count = 1
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, (dict, list)):
            count += len(value)
            if count > _MAX_CHAT_VALUES:
                break
            pending.extend(value.values() if isinstance(value, dict) else value)
    return count


def pick_allowed(source: Chunk, text_names: Container[str], data_names: Container[str] = ()) -> dict[str, Any]:
    """Return the allowed fields of an object. They keep their order, because pages compare serialized parts.

    Args:
        source: The page's object.
        text_names: The fields that are allowed if they are strings.
        data_names: The fields that can have any value.
    """
    return {
        name: value
        for name, value in source.items()
        if name in data_names or (name in text_names and isinstance(value, str))
    }


def pick_metadata(message: Chunk) -> dict[str, Any]:
    """Return an object with the application's own ``metadata`` of a message, or an empty object if there is none."""
    if "metadata" not in message:
        return {}
    metadata = message["metadata"]
    if not isinstance(metadata, dict) or not any(key in metadata for key in _RESERVED_METADATA_KEYS):
        return {"metadata": metadata}
    own = {key: value for key, value in metadata.items() if key not in _RESERVED_METADATA_KEYS}
    return {"metadata": own} if own else {}
