"""The state of a TanStack AI chat, built from its events. Performs no I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Literal, NamedTuple

from durable_streams_client.ai.chats.chunks import Chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text
from durable_streams_client.ai.chats.format_version import FORMAT_VERSION
from durable_streams_client.ai.chats.hooks import Status
from durable_streams_client.ai.chats.json_validation import MAX_CHAT_BYTES
from durable_streams_client.ai.chats.regeneration import append_regenerated, find_regenerated, has_output
from durable_streams_client.ai.chats.versions import select_removed
from durable_streams_client.ai.tanstack.compaction import select_retained
from durable_streams_client.ai.tanstack.events import (
    COMPACTED,
    RESPONSE_ENDED,
    RESPONSE_STARTED,
    TERMINAL_TYPES,
    OpenItems,
    is_compaction,
    is_marker,
    is_replacement,
    require_supported_events,
)
from durable_streams_client.ai.tanstack.input import count_event_values
from durable_streams_client.ai.tanstack.messages import Message, MessageBuilder, needs_library
from durable_streams_client.ai.tanstack.prompt import is_hosted_call
from durable_streams_client.types import START, Offset

_MIN_DISCARDED_BYTES = 64 * 1024
"""A compaction copies the retained events, so it must free more than their size, and more than this."""
_MAX_SNAPSHOT_VALUES = 2_000_000
"""The limit on the JSON values in an agent's snapshots. It is separate, because each snapshot repeats all messages."""


@dataclass
class LoadSize:
    """The size of what a load reads from a chat's stream, including the events that wait for a compaction."""

    size_bytes: int = 0
    snapshot_value_count: int = 0

    def require_capacity(self) -> None:
        """Raise ``RequestError`` if the chat has exceeded a limit."""
        if self.size_bytes > MAX_CHAT_BYTES or self.snapshot_value_count > _MAX_SNAPSHOT_VALUES:
            raise RequestError("The chat is too large. Start a new one.", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


class ResumePoint(NamedTuple):
    """A position from which a page can follow the stream.

    Attributes:
        event_count: The number of events before the position.
        offset: An offset at or before the position.
        skip_count: The number of events between ``offset`` and the position.
        response_id: The latest response that starts before the position.
    """

    event_count: int
    offset: Offset
    skip_count: int
    response_id: str


class Override(NamedTuple):
    """The backend's decision on a message that it has replaced or removed.

    Attributes:
        withdrawn_parts: The parts of each earlier version, which no page may bring back.
        replacement: The backend's version, or None if the backend has removed the message.
    """

    withdrawn_parts: list[object]
    replacement: Message | None


class Transcript:
    """The events of a chat's stream up to the offset ``tail``, and the state that results from them."""

    def __init__(self, chat_id: str) -> None:
        self.tail = START
        self.open_items = OpenItems(chat_id)
        self._events: list[Chunk] = []
        self.load_size = LoadSize()
        self.value_count = 0
        """The number of JSON values that count against the chat's limit."""
        self._compacted_count = 0
        """The number of events before the latest compaction. Pages cannot rely on their offsets."""
        self.builder = MessageBuilder()
        self.overrides: dict[str, Override] = {}
        self.request_ids: list[str] = []
        """The ID that ``chatConnection`` has given to the request of each response, or else an empty string."""
        self.answer_user: str | None = None
        """The user of the latest request, if it was stored with one."""
        self.starts: dict[str, ResumePoint] = {}
        """The start of each response by its ID. An update by the backend counts as an empty response."""
        self._terminal: Chunk = {}
        """The event that ended the latest response."""
        self._endings: dict[str, tuple[int, Chunk]] = {}
        """The last terminal event of each response, after the number of events up to and including it."""
        self._latest_start = ResumePoint(0, START, 0, "")
        self._library_start: ResumePoint | None = None
        """The start of the first response that only TanStack AI can build."""
        self.regenerated: list[Message] = []
        """The messages that the latest response has replaced, if it is a regeneration."""
        self._next_regenerated: list[Message] = []
        """The same for the next response, whose request precedes its start."""

    @property
    def latest_response_id(self) -> str:
        """The ID of the latest response, or an empty string."""
        return self._latest_start.response_id

    @property
    def is_pending(self) -> bool:
        """Whether the latest response is in flight or waits for a page."""
        return bool(self.open_items.response_id or self.find_interrupts() or self.find_pending_calls())

    @property
    def answer_state(self) -> Literal["running", "complete", "unfinished"]:
        """Whether the latest answer is running, is complete or stopped, or has ended where its user may continue it."""
        if self.open_items.response_id:
            return "running"
        if not self._terminal or get_object(self._terminal, "outcome").get("type") == "cancelled":
            return "complete"
        if self._terminal["type"] == "RUN_ERROR" or self.is_pending:
            return "unfinished"
        answer = self.builder.messages[len(self.messages_before_answer) :]
        parts = list(iter_parts(answer, "text", "tool-result"))
        return "unfinished" if parts and parts[-1]["type"] == "tool-result" else "complete"

    @property
    def may_have_official_pages(self) -> bool:
        """Whether the pages may use the official transport, because ``chatConnection`` has never sent a request."""
        return not any(self.request_ids)

    @property
    def title(self) -> str:
        """The text of the first user message."""
        questions = [message for message in self.builder.messages if message["role"] == "user"]
        return " ".join(get_text(part, "content") for part in iter_parts(questions[:1], "text"))

    @property
    def messages_before_answer(self) -> list[Message]:
        """The messages up to and including the last question. They are not copies."""
        messages = self.builder.messages
        while messages and messages[-1]["role"] != "user":
            messages.pop()
        return messages

    @property
    def error(self) -> str:
        """The text with which the latest response has failed, or an empty string."""
        return get_text(self._terminal, "message") if self._terminal.get("type") == "RUN_ERROR" else ""

    def plan_restoration(self) -> list[Message] | None:
        """Return the conversation with what a regeneration has removed, if its response has failed without output."""
        if self.open_items.response_id or self._terminal.get("type") != "RUN_ERROR":
            return None
        kept = self.messages_before_answer
        if has_output(self.builder.messages[len(kept) :], "content") or all(map(_is_empty_failure, self.regenerated)):
            return None
        return append_regenerated(kept, self.regenerated)

    def extend(self, events: Sequence[Chunk], next_offset: Offset) -> None:
        """Apply the events between ``tail`` and ``next_offset``."""
        require_supported_events(events)  # The events of a request precede the marker that has their version.
        for count, event in enumerate(events, 1):
            if not is_compaction(event):
                self._apply(event, count)
                continue
            if not self._events:  # Otherwise, the stream has not been trimmed yet, and the originals have been read.
                for retained in event["value"]:
                    self._apply(retained, count)
            self._compacted_count = len(self._events)
        self.tail = next_offset

    def _apply(self, event: Chunk, count: int) -> None:
        """Apply an event that ends ``count`` events after ``tail``."""
        self._events.append(event)
        if self.open_items.response_id and event.get("type") == "MESSAGES_SNAPSHOT":
            self.load_size.snapshot_value_count += count_event_values(event)
        else:
            self.value_count += count_event_values(event)
        if is_replacement(event):
            self._apply_replacement(event)
        else:
            self.builder.apply(event)
        if not self.open_items.response_id and (is_replacement(event) or event.get("type") == "MESSAGES_SNAPSHOT"):
            self._next_regenerated = find_regenerated(*self.builder.replacement, self.regenerated, "content")
        self.open_items.observe(event)
        if is_marker(event, RESPONSE_STARTED):
            self._latest_start = ResumePoint(len(self._events), self.tail, count, event["value"])
            self._terminal = {}
            if "requestId" in event:  # An update by the backend has no request.
                self.answer_user = event.get("user")
            self.regenerated = self._next_regenerated if "requestId" in event else []
            self._next_regenerated = []
            self.request_ids.append(get_text(event, "requestId"))
            self.starts[event["value"]] = self._latest_start
        elif event.get("type") in TERMINAL_TYPES:
            self._end_run(event)
        elif is_marker(event, RESPONSE_ENDED) and event["value"] == self.latest_response_id and "error" in event:
            self._end_run({"type": "RUN_ERROR", "message": event["error"]})
        elif needs_library(event):
            self._library_start = self._library_start or self._latest_start

    def _end_run(self, terminal: Chunk) -> None:
        self._terminal = terminal
        self._endings[self.latest_response_id] = len(self._events), terminal

    def build_answer(self, response_id: str) -> tuple[list[Message], Status]:
        """Return the messages that an ended response has added or changed, and its status."""
        event_count, terminal = self._endings[response_id]
        before = index_by_id(self.build_messages_before(response_id))
        after = self.build_messages(self.starts[response_id]._replace(event_count=event_count))
        messages = [message for message in after if message != before.get(message["id"])]
        if terminal["type"] == "RUN_ERROR":
            return messages, "failed"
        is_cancelled = get_object(terminal, "outcome").get("type") == "cancelled"
        return messages, "stopped" if is_cancelled else "finished"

    def has_discarded_events(self) -> bool:
        """Return whether a compaction would remove any event."""
        return len(select_retained(self._events)) < len(self._events)

    def plan_compaction(self) -> bytes | None:
        """Return a serialized ``COMPACTED`` event, if a compaction is possible and worthwhile."""
        # The official transport cannot load the history again after a trim.
        if self.open_items.response_id or self.may_have_official_pages:
            return None
        retained = select_retained(self._events)
        data = encode_chunks(retained)
        if self.load_size.size_bytes - len(data) <= max(_MIN_DISCARDED_BYTES, len(data)):
            return None
        builder = MessageBuilder()
        for event in retained:
            builder.apply(event)
        if builder.messages != self.builder.messages:  # A snapshot can inherit fields from the one that it replaces.
            return None
        template = b'{"type":"CUSTOM","name":"%b","value":%b,"formatVersion":%d}'
        return template % (COMPACTED.encode(), data, FORMAT_VERSION)

    def find_replay(self, checkpoint: ResumePoint) -> list[Chunk]:
        """Return the events that a page must replay after a checkpoint, unless it can read them from the stream."""
        if self.may_have_official_pages and not self._compacted_count:  # TypeScript compacts every chat.
            return []
        ended_count = self._latest_start.event_count if self.open_items.response_id else len(self._events)
        ended = self._events[checkpoint.event_count : ended_count]
        retained = select_retained(ended)
        if len(retained) == len(ended) and checkpoint.event_count > self._compacted_count:
            return []
        return [*retained, *self._events[ended_count:]]

    def _apply_replacement(self, event: Chunk) -> None:
        old_count = len(self.builder.removed)
        self.builder.apply(event)
        self._library_start = None  # A page cannot replay this event.
        if not event["value"].get("byBackend"):
            return
        for item in event["value"]["add"]:
            key = item if isinstance(item, str) else item["id"]
            override = self.overrides.get(key)
            if override is not None and override.replacement is None:  # The backend has restored the message.
                self.overrides[key] = override._replace(replacement=self.builder.find(key))
        for key in index_by_id(self.builder.removed[old_count:]):
            withdrawn_parts = [version["parts"] for version in self.builder.removed_by_id[key]]
            self.overrides[key] = Override(withdrawn_parts, self.builder.find(key))

    def build_messages(self, checkpoint: ResumePoint | None = None) -> list[Message]:
        """Return a copy of the messages at a checkpoint, or by default at the tail."""
        builder = self.builder
        if checkpoint is not None and checkpoint.event_count < len(self._events):
            builder = MessageBuilder()
            for event in self._events[: checkpoint.event_count]:
                builder.apply(event)
        # One call for all messages would hold the GIL for too long.
        return list(map(repair_surrogates, builder.messages))

    def build_removed_messages(self) -> list[Message]:
        """Return a copy of each message and version that is no longer in the conversation, oldest first."""
        return list(map(repair_surrogates, select_removed(self.builder.removed, self.builder.messages)))

    def find_checkpoint(self) -> ResumePoint:
        """Return the latest position from which a new page reaches the same state as the open pages.

        A page must replay a response that waits for it, in order to execute its tools or to ask for approval.
        """
        start = self._library_start or (self._latest_start if self.is_pending else None)
        if start is not None and start.event_count < len(self._events):
            return start
        return ResumePoint(len(self._events), self.tail, 0, self.latest_response_id)

    def find_error(self, checkpoint: ResumePoint) -> str:
        """Return the text with which the latest response has failed before a checkpoint, or an empty string."""
        return "" if checkpoint.event_count < len(self._events) else self.error

    def count_unchanged(self, messages: Sequence[Message], after: str) -> int:
        """Return how many leading messages a page already has, if its history is from the response ``after``."""
        known = self.build_messages_before(after)
        while known and known[-1]["role"] != "user":  # That response may have changed the messages after its question.
            known.pop()
        return count_common_prefix(known, messages)

    def build_messages_before(self, response_id: str) -> list[Message]:
        """Return a copy of the messages at the start of a response, or none if the response is unknown."""
        return self.build_messages(self.starts[response_id]) if response_id in self.starts else []

    def find_interrupts(self) -> dict[str, Chunk]:
        """Return the interrupts that wait for a page, by their IDs."""
        return {get_text(item, "id"): item for item in get_objects(get_object(self._terminal, "outcome"), "interrupts")}

    def find_pending_calls(self) -> dict[str, Chunk]:
        """Return the tool calls that the latest response has left without a result, by their IDs."""
        is_finished = self._terminal.get("type") == "RUN_FINISHED" and not self.open_items.response_id
        is_cancelled = get_object(self._terminal, "outcome").get("type") == "cancelled"
        return find_unanswered_calls(self.builder.messages) if is_finished and not is_cancelled else {}


def _is_empty_failure(message: Message) -> bool:
    has_failed = message["role"] == "assistant" and "error" in get_object(message, "metadata")
    return has_failed and not has_output([message], "content")


def iter_parts(messages: Iterable[Message], *part_types: str) -> Iterator[Chunk]:
    """Yield the parts of these types."""
    return (part for message in messages for part in message["parts"] if part.get("type") in part_types)


def index_by_id(messages: Iterable[Message]) -> dict[str, Message]:
    """Return messages by their IDs."""
    return {message["id"]: message for message in messages}


def index_questions(messages: Iterable[Message]) -> dict[str, Message]:
    """Return the user messages by their IDs."""
    return index_by_id(message for message in messages if message["role"] == "user")


def find_unanswered_calls(messages: Iterable[Message]) -> dict[str, Chunk]:
    """Return the calls without a result by their IDs. If a model reuses an ID, a result belongs to the last call."""
    calls = {call["id"]: call for call in iter_parts(messages, "tool-call")}
    return {call_id: call for call_id, call in calls.items() if "output" not in call and not is_hosted_call(call)}


def count_common_prefix(old: Sequence[Message], new: Sequence[Message]) -> int:
    """Return the number of leading messages that two lists share."""
    count = min(len(old), len(new))
    return next((index for index in range(count) if old[index] != new[index]), count)
