"""The AG-UI events that begin and end a response in a chat's stream. Performs no I/O.

``RESPONSE_STARTED`` and ``RESPONSE_ENDED`` enclose each response. Their value is the response ID, which is also the ID
of its producer, so that any process can fence the writer. A chat has at most one response in flight.
"""

from typing import Any

from durable_streams_client.ai.chats import MAX_DEPTH, exceeds_depth
from durable_streams_client.ai.chunks import Chunk
from durable_streams_client.ai.providers.fields import get_object

RESPONSE_STARTED = "durable-streams.response-started"
RESPONSE_ENDED = "durable-streams.response-ended"
MESSAGES_REPLACED = "durable-streams.messages-replaced"
"""The event that keeps the first ``keep`` messages of a chat, and replaces the others with the list ``add``.

An item of that list is a message, or an ID that stands for the latest stored version of a message. ``byBackend`` is
true if the change comes from ``update_messages``.
"""
MAX_EVENT_DEPTH = MAX_DEPTH - 10
"""The maximum nesting of an event or a tool's JSON text. It leaves room for the message and the request around it."""
TERMINAL_TYPES = ("RUN_FINISHED", "RUN_ERROR")
_PARTS = {
    "TEXT_MESSAGE": "messageId",
    "TOOL_CALL": "toolCallId",
    "REASONING": "messageId",
    "REASONING_MESSAGE": "messageId",
}
"""The ID field of each kind of part that has a ``_START`` and an ``_END`` event."""
_UNNAMED_TYPES = (
    "TOOL_CALL_START",
    "TOOL_CALL_CHUNK",
    "REASONING_MESSAGE_C",
    "REASONING_ENCRYPTED_VALUE",
    "SUBAGENT_STARTED",
)
"""The type prefixes of the events for which a page creates a message with a random ID, if the run has no message."""


def marker(name: str, response_id: str) -> Chunk:
    """Return the ``RESPONSE_STARTED`` or ``RESPONSE_ENDED`` event of a response."""
    return {"type": "CUSTOM", "name": name, "value": response_id}


def is_marker(event: Chunk, name: str) -> bool:
    """Return whether an event is a marker with this name."""
    return event.get("name") == name and event.get("type") == "CUSTOM" and isinstance(event.get("value"), str)


def is_replacement(event: Chunk) -> bool:
    """Return whether an event is a ``MESSAGES_REPLACED`` event."""
    return event.get("name") == MESSAGES_REPLACED and event.get("type") == "CUSTOM"


def validate_event(event: Chunk) -> None:
    """Raise ``ValueError`` if an application's event would disturb the readers of the chat."""
    name = event.get("name")
    if event.get("type") == "CUSTOM" and name in (RESPONSE_STARTED, RESPONSE_ENDED, MESSAGES_REPLACED):
        raise ValueError(f"the event name {name!r} is reserved for ChatSessions; choose another name")
    if exceeds_depth(event, MAX_EVENT_DEPTH):
        raise ValueError(f"an event must not be nested more than {MAX_EVENT_DEPTH} levels deep")


def sanitize_event(event: Chunk) -> Chunk:
    """Remove fields that browsers must not see, or that would make the stream grow quadratically.

    ``rawEvent`` can contain the whole prompt, and some models repeat the entire text so far in ``content`` with each
    token.
    """
    has_delta = event.get("type") == "TEXT_MESSAGE_CONTENT" and "delta" in event
    dropped = ("rawEvent", "content") if has_delta else ("rawEvent",)
    return {key: value for key, value in event.items() if key not in dropped}


class OpenItems:
    """The response, runs and parts of a chat that have started but not ended.

    Unless their end events are written, pages show them as in progress forever.
    """

    def __init__(self, thread_id: str) -> None:
        self._thread_id = thread_id
        self.response_id = ""
        """The response in flight, or an empty string."""
        self._reset()

    def _reset(self) -> None:
        self._runs: dict[object, Chunk] = {}
        self._last_run: Chunk | None = None
        self._part_ends: dict[tuple[str, object], Chunk] = {}
        self._has_message = self._needs_message = False

    def observe(self, event: Chunk) -> bool:
        """Update the state with an event, and return whether the event starts something that must be ended."""
        event_type = str(event.get("type"))
        kind, _, phase = event_type.rpartition("_")
        names_message = (kind == "TEXT_MESSAGE" or bool(event.get("parentMessageId"))) and not event.get(
            "subagentRunId"
        )
        is_first_message = names_message and not self._has_message
        self._has_message |= is_first_message
        self._needs_message |= _creates_unnamed_message(event)
        if event_type == "RUN_STARTED":
            self._last_run = {key: event[key] for key in ("threadId", "runId") if key in event}
            self._runs[event.get("runId")] = self._last_run
            self._has_message = self._needs_message = False
            return True
        if event_type in TERMINAL_TYPES:
            self._runs.pop(event.get("runId", next(reversed(self._runs), None)), None)
        elif kind in _PARTS and phase == "START":
            part_id = event.get(_PARTS[kind])
            self._part_ends[kind, part_id] = {"type": f"{kind}_END", _PARTS[kind]: part_id}
            return True
        elif kind in _PARTS and phase == "END":
            self._part_ends.pop((kind, event.get(_PARTS[kind])), None)
        elif is_marker(event, RESPONSE_STARTED):
            self._reset()
            self.response_id = event["value"]
        elif is_marker(event, RESPONSE_ENDED) and event["value"] == self.response_id:
            self.response_id = ""
        return is_first_message

    def missing_run_start(self) -> list[Chunk]:
        """Return a ``RUN_STARTED`` event if the response has had none."""
        return [] if self._last_run is not None else [{"type": "RUN_STARTED", **self._default_run}]

    def finish_events(self, terminal: Chunk | None) -> list[Chunk]:
        """Return the events that end everything, after a source whose last event was ``terminal``."""
        terminal = terminal or {"type": "RUN_FINISHED"}
        if terminal["type"] == "RUN_ERROR":
            return self._end_with_message(_with_error_metadata(terminal))
        tanstack_metadata = get_object(terminal, "metadata", "tanstack")
        if terminal.get("finishReason", tanstack_metadata.get("finishReason")) == "tool_calls":
            # This reason tells TanStack AI that the backend continues with another run, so the page would wait forever.
            terminal = {**terminal, "finishReason": None}
        if self._needs_message:
            return self._end_with_message(terminal)
        return [*self.missing_run_start(), *self._end(terminal)]

    def error_events(self, text: str) -> list[Chunk]:
        """Return the events that end everything with an error message."""
        return self._end_with_message(_with_error_metadata({"type": "RUN_ERROR", "message": text}))

    def stop_events(self) -> list[Chunk]:
        """Return the events that end everything as cancelled. Pages do not execute the tool calls of such a run."""
        return self._end_with_message(
            {"type": "RUN_FINISHED", "finishReason": "stop", "outcome": {"type": "cancelled"}}
        )

    @property
    def _default_run(self) -> Chunk:
        return {"threadId": self._thread_id, "runId": self.response_id}

    def _end_with_message(self, terminal: Chunk) -> list[Chunk]:
        """Return the end events, after an empty assistant message if the run has none.

        TanStack AI needs that message. Without it, other tabs stay in the status "streaming" after a stop, and an error
        is attached to the user's message. If the run has only reasoning so far, this gives its message the same ID in
        all pages.
        """
        message: dict[str, Any] = {"messageId": f"{self.response_id}-message"}
        empty_message = [
            {"type": "TEXT_MESSAGE_START", **message, "role": "assistant"},
            {"type": "TEXT_MESSAGE_END", **message},
        ]
        return [*self.missing_run_start(), *([] if self._has_message else empty_message), *self._end(terminal)]

    def _end(self, terminal: Chunk) -> list[Chunk]:
        runs = list(self._runs.values()) or [self._last_run or self._default_run]
        return [
            *reversed(self._part_ends.values()),
            marker(RESPONSE_ENDED, self.response_id),
            *({**terminal, **run} for run in reversed(runs)),
        ]


def _creates_unnamed_message(event: Chunk) -> bool:
    if event.get("type") == "CUSTOM" and event.get("name") in ("structured-output.start", "structured-output.complete"):
        return not get_object(event, "value").get("messageId")
    return str(event.get("type")).startswith(_UNNAMED_TYPES)


def _with_error_metadata(error: Chunk) -> Chunk:
    """Copy the text of a ``RUN_ERROR`` to its metadata, which the failed message keeps across reloads."""
    return {**error, "metadata": {"error": error.get("message"), **get_object(error, "metadata")}}
