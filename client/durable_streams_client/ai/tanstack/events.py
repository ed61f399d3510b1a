"""The AG-UI events that begin and end a response in a chat's stream. Performs no I/O.

``RESPONSE_STARTED`` and ``RESPONSE_ENDED`` enclose each response. Their value is the response ID, which is also the ID
of its producer, so that any process can fence the writer. A chat has at most one response in flight.
"""

import re
from collections.abc import Sequence

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text
from durable_streams_client.ai.chats.format_version import FORMAT_VERSION, require_supported_format
from durable_streams_client.ai.chats.json_validation import MAX_DEPTH, exceeds_depth

RESERVED_PREFIX = "durable-streams."
RESPONSE_STARTED = "durable-streams.response-started"
RESPONSE_ENDED = "durable-streams.response-ended"
MESSAGES_REPLACED = "durable-streams.messages-replaced"
"""The event that keeps the first ``keep`` messages of a chat, and replaces the others with the list ``add``.

An item of that list is a message, or an ID that stands for the latest stored version of a message. ``byBackend`` is
true if the change comes from ``update_messages``. ``approvals`` has the user's decisions, as pairs of an ID and a
boolean. ``keep`` does not count activities, which only TypeScript has in its conversation.
"""
COMPACTED = "durable-streams.compacted"
"""The event whose value is a copy of all retained events before it. The stream is later trimmed up to this event."""
AGENT_THREAD_ID = "agentThreadId"
"""The metadata field of an answer that names the thread in which its agent waits for the replies to interrupts."""
MAX_EVENT_DEPTH = MAX_DEPTH - 10
"""The maximum nesting of an event or a tool's JSON text. It leaves room for the message and the request around it."""
TERMINAL_TYPES = ("RUN_FINISHED", "RUN_ERROR")
_EVENT_TYPE = re.compile("[A-Z][A-Z0-9_]*")
"""The form of an AG-UI event's type. A list would reject the types that later versions add."""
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


def start_marker(response_id: str) -> Chunk:
    """Return the ``RESPONSE_STARTED`` event to store. Its version applies to its whole append and to the response."""
    return {**marker(RESPONSE_STARTED, response_id), "formatVersion": FORMAT_VERSION}


def require_supported_events(events: Sequence[Chunk]) -> None:
    """Raise ``RequestError`` if stored events have a newer format. An application's events cannot set the version."""
    for event in events:
        if event.get("type") == "CUSTOM" and event.get("name") in (RESPONSE_STARTED, COMPACTED):
            require_supported_format(event)


def is_marker(event: Chunk, name: str) -> bool:
    """Return whether an event is a marker with this name."""
    return event.get("name") == name and event.get("type") == "CUSTOM" and isinstance(event.get("value"), str)


def is_replacement(event: Chunk) -> bool:
    """Return whether an event is a ``MESSAGES_REPLACED`` event."""
    return event.get("name") == MESSAGES_REPLACED and event.get("type") == "CUSTOM"


def is_compaction(event: Chunk) -> bool:
    """Return whether an event is a ``COMPACTED`` event."""
    return event.get("name") == COMPACTED and event.get("type") == "CUSTOM"


def validate_event(event: Chunk) -> None:
    """Raise ``ValueError`` if an application's event is not AG-UI, or would disturb the readers of the chat."""
    if not _EVENT_TYPE.fullmatch(get_text(event, "type")):
        raise ValueError(f"generate must return AG-UI events, as ag_ui_events does; got type {event.get('type')!r:.80}")
    name = get_text(event, "name")
    if event.get("type") == "CUSTOM" and name.startswith(RESERVED_PREFIX):
        raise ValueError(f'the event name "{name}" is reserved for the chat handler; choose another name')
    if exceeds_depth(event, MAX_EVENT_DEPTH):
        raise ValueError(f"an event must not be nested more than {MAX_EVENT_DEPTH} levels deep")


def sanitize_event(event: Chunk) -> Chunk:
    """Remove fields that browsers must not see, or that would make the stream grow quadratically.

    ``rawEvent`` and the ``input`` of a run can contain the whole prompt, and some models repeat the entire text so far
    in ``content`` with each token.
    """
    if event.get("type") == "RUN_STARTED":
        return {key: event[key] for key in ("type", "threadId", "runId") if key in event}
    has_delta = event.get("type") == "TEXT_MESSAGE_CONTENT" and "delta" in event
    dropped = ("rawEvent", "content") if has_delta else ("rawEvent",)
    return {key: value for key, value in event.items() if key not in dropped}


def confine_snapshot(event: Chunk, earlier: Sequence[Chunk]) -> Chunk:
    """Return an agent's ``MESSAGES_SNAPSHOT``, changed so that it replaces only the answer to the latest question.

    The agent's copy of the ``earlier`` messages, which end with that question, may be shortened or outdated.
    """
    messages = get_objects(event, "messages")
    earlier_ids = {message["id"] for message in earlier}
    start = 0
    for index, message in enumerate(messages):
        if message.get("role") == "user" and "subagentRunId" not in message:
            start = index + 1
            if earlier and message.get("id") == earlier[-1]["id"]:
                break
    answer = [_clear_blank_text(message) for message in messages[start:] if get_text(message, "id") not in earlier_ids]
    return {**event, "messages": [*earlier, *answer]}


def _clear_blank_text(message: Chunk) -> Chunk:
    """Apply the rule of ``WhitespaceBuffer`` to a whole message."""
    match message:
        case {"role": "assistant", "content": str(text)} if _is_blank(text):
            return {**message, "content": ""}
        case _:
            return message


def _is_blank(text: str) -> bool:
    return not text.replace("\ufeff", "").strip()  # In JavaScript, the byte order mark is also whitespace.


class WhitespaceBuffer:
    """A buffer for the whitespace at the start of each message, which is stored only if other text follows it.

    TanStack AI discards a blank message without ending it, so other tabs would stay in the status "streaming".
    """

    def __init__(self) -> None:
        self._message_id = ""
        """The message of the latest delta. A ``TEXT_MESSAGE_CHUNK`` may omit it."""
        self._pending_by_id: dict[str, str] = {}
        self._ids_with_text: set[str] = set()

    def apply(self, event: Chunk) -> Chunk:
        """Return the event with the delta that can be stored so far, which may be empty."""
        if event.get("type") not in ("TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_CHUNK") or event.get("subagentRunId"):
            return event
        self._message_id = get_text(event, "messageId") or self._message_id
        if self._message_id in self._ids_with_text or not get_text(event, "delta"):
            return event
        delta = self._pending_by_id.pop(self._message_id, "") + event["delta"]
        if _is_blank(event["delta"]):
            self._pending_by_id[self._message_id] = delta
            return {**event, "delta": ""}
        self._ids_with_text.add(self._message_id)
        return {**event, "delta": delta}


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
        self._has_message = False
        """Whether an event has named a message since the start of the run, and since its latest snapshot."""
        self._needs_message = False
        """Whether even a successful run must name a message before it ends."""
        self._snapshot_answer_id = ""
        """The answer in the run's latest snapshot, unless a page has created another message since."""

    def expect_answer(self) -> None:
        """Make the response end with an assistant message even if it has no output, because it follows a question."""
        self._needs_message = True

    def observe(self, event: Chunk) -> bool:
        """Update the state with an event, and return whether the lease's final message must be updated."""
        event_type = str(event.get("type"))
        kind, _, phase = event_type.rpartition("_")
        missing_id = self._missing_message_id
        self._observe_message(event)
        if event_type == "RUN_STARTED":
            self._last_run = {key: event[key] for key in ("threadId", "runId") if key in event}
            self._runs[event.get("runId")] = self._last_run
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
        return self._missing_message_id != missing_id

    def _observe_message(self, event: Chunk) -> None:
        if event.get("type") == "RUN_STARTED":
            self._has_message = False
        elif event.get("type") == "MESSAGES_SNAPSHOT":
            # After a snapshot, TanStack AI has no message in progress.
            self._has_message = False
            self._needs_message = True
            self._snapshot_answer_id = _find_answer_id(get_objects(event, "messages"))
        elif _names_message(event):
            self._has_message = True
            self._needs_message = False
            self._snapshot_answer_id = ""
        elif not self._has_message and _creates_unnamed_message(event):
            self._needs_message = True
            self._snapshot_answer_id = ""

    def missing_run_start(self) -> list[Chunk]:
        """Return a ``RUN_STARTED`` event if the response has had none."""
        return [] if self._last_run is not None else [{"type": "RUN_STARTED", **self._default_run}]

    def finish_events(self, terminal: Chunk | None) -> list[Chunk]:
        """Return the events that end everything, after a source whose last event was ``terminal``."""
        terminal = terminal or {"type": "RUN_FINISHED"}
        tanstack_metadata = get_object(terminal, "metadata", "tanstack")
        if terminal.get("finishReason", tanstack_metadata.get("finishReason")) == "tool_calls":
            # This reason tells TanStack AI that the backend continues with another run, so the page would wait forever.
            terminal = {**terminal, "finishReason": None}
        thread_id = get_text(self._last_run or {}, "threadId")
        if thread_id and get_object(terminal, "outcome").get("type") == "interrupt":
            terminal = {**terminal, "metadata": {**get_object(terminal, "metadata"), AGENT_THREAD_ID: thread_id}}
        if self._needs_message:
            return self._end_with_message(terminal)
        return [*self.missing_run_start(), *self._end(terminal)]

    def error_events(self, text: str) -> list[Chunk]:
        """Return the events that end everything with an error. The failed message keeps its text in the metadata."""
        return self._end_with_message({"type": "RUN_ERROR", "message": text, "metadata": {"error": text}})

    def stop_events(self) -> list[Chunk]:
        """Return the events that end everything as cancelled. Pages do not execute the tool calls of such a run."""
        metadata = {"tanstack": {"stopReason": "aborted"}}  # This marks the messages for ``to_prompt``.
        return self._end_with_message(
            {"type": "RUN_FINISHED", "finishReason": "stop", "outcome": {"type": "cancelled"}, "metadata": metadata}
        )

    @property
    def _default_run(self) -> Chunk:
        return {"threadId": self._thread_id, "runId": self.response_id}

    @property
    def _missing_message_id(self) -> str:
        """The message that the end events must name, or an empty string if the run has a message in progress."""
        if self._has_message:
            return ""
        return self._snapshot_answer_id or f"{self.response_id}-message"

    def _end_with_message(self, terminal: Chunk) -> list[Chunk]:
        """Return the end events, after the start and end of an assistant message if the run has none in progress.

        TanStack AI needs that message. Without it, other tabs stay in the status "streaming", and an error is attached
        to the user's message. If the run has only reasoning so far, this gives its message the same ID in all pages.
        """
        events = self.missing_run_start()
        if message_id := self._missing_message_id:
            events.append({"type": "TEXT_MESSAGE_START", "messageId": message_id, "role": "assistant"})
            events.append({"type": "TEXT_MESSAGE_END", "messageId": message_id})
        return [*events, *self._end(terminal)]

    def _end(self, terminal: Chunk) -> list[Chunk]:
        runs = list(self._runs.values()) or [self._last_run or self._default_run]
        return [
            *reversed(self._part_ends.values()),
            marker(RESPONSE_ENDED, self.response_id),
            *({**terminal, **run} for run in reversed(runs)),
        ]


def _find_answer_id(messages: list[Chunk]) -> str:
    """Return the ID of the last assistant message after the last question of a snapshot, or an empty string."""
    for message in reversed(messages):
        if "subagentRunId" in message:
            continue
        if message.get("role") == "assistant":
            return get_text(message, "id")
        if message.get("role") == "user":
            break
    return ""


def _names_message(event: Chunk) -> bool:
    if event.get("subagentRunId") or event.get("type") == "TEXT_MESSAGE_END":
        return False
    return str(event.get("type")).startswith("TEXT_MESSAGE_") or bool(event.get("parentMessageId"))


def _creates_unnamed_message(event: Chunk) -> bool:
    if event.get("type") == "CUSTOM" and event.get("name") in ("structured-output.start", "structured-output.complete"):
        return not get_object(event, "value").get("messageId")
    return str(event.get("type")).startswith(_UNNAMED_TYPES)
