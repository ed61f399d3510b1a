"""The selection of the AG-UI events that a chat keeps after an answer has ended. Performs no I/O."""

from collections.abc import Sequence

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import get_text
from durable_streams_client.ai.tanstack.events import RESERVED_PREFIX, RESPONSE_ENDED, RESPONSE_STARTED, is_marker

_RETAINED_PREFIXES = (RESERVED_PREFIX, "structured-output.")
_RETAINED_NAMES = ("ui-resource", "approval-requested")
"""The custom events that change messages or responses, apart from those with one of ``_RETAINED_PREFIXES``."""
_REPLACEABLE_TYPES = ("ACTIVITY_SNAPSHOT", "ACTIVITY_DELTA", "MESSAGES_SNAPSHOT")


def is_discardable(event: Chunk) -> bool:
    """Return whether an event is transient, or can be replaced by a later one."""
    return _is_transient(event) or event.get("type") in _REPLACEABLE_TYPES


def _is_transient(event: Chunk) -> bool:
    if event.get("type") == "CUSTOM":
        name = get_text(event, "name")
        return name not in _RETAINED_NAMES and not name.startswith(_RETAINED_PREFIXES)
    return event.get("type") in ("STATE_SNAPSHOT", "STATE_DELTA")


def select_retained(events: Sequence[Chunk]) -> list[Chunk]:
    """Return the events without those that are transient, or that a snapshot of the same response has replaced."""
    discarded: set[int] = set()
    replaceable: dict[tuple[str, str], list[int]] = {}
    for index, event in enumerate(events):
        if _is_transient(event):
            discarded.add(index)
        elif is_marker(event, RESPONSE_STARTED) or is_marker(event, RESPONSE_ENDED):
            replaceable.clear()
        elif event.get("type") in _REPLACEABLE_TYPES:
            target = get_text(event, "subagentRunId"), get_text(event, "messageId")
            is_snapshot = event["type"] != "ACTIVITY_DELTA"
            if target not in replaceable:
                if is_snapshot:  # The first snapshot stays, because it determines the position of its message.
                    replaceable[target] = []
                continue
            earlier = replaceable[target]
            if is_snapshot and event.get("replace") is not False:
                # Pages merge the metadata of all versions.
                discarded.update(old for old in earlier if events[old].get("metadata") in (None, event.get("metadata")))
                earlier.clear()
            earlier.append(index)
    return [event for index, event in enumerate(events) if index not in discarded]
