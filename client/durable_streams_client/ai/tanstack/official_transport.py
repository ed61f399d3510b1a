"""Support for pages that use ``@durable-streams/tanstack-ai-transport``. Performs no I/O.

Such a page cannot load the history again, so any change that it cannot apply must come as a copy of all messages.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.tanstack.messages import Message
from durable_streams_client.ai.tanstack.transcript import iter_parts


def needs_snapshot(body: Mapping[str, Any], messages: list[Message], *, is_append: bool) -> bool:
    """Return whether a request must store a copy of the resulting messages instead of its change."""
    if "runId" in body:  # Only chatConnection sends this field.
        return False
    # Only pages send `data`.
    has_diverged = "data" in body and _outline(body["messages"]) != _outline(messages)
    return has_diverged or not is_append


def encode_snapshot(messages: list[Message]) -> Chunk:
    """Return the event that replaces all messages of a page."""
    return {"type": "MESSAGES_SNAPSHOT", "messages": messages}


def _outline(messages: Iterable[Message]) -> list[object]:
    """Return the IDs and the text of messages, which all versions of TanStack AI build in the same way."""
    return [(message["id"], [part.get("content") for part in iter_parts([message], "text")]) for message in messages]
