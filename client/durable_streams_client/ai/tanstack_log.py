"""The state of a TanStack AI chat, and the events with which a page's request changes it. Performs no I/O."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from itertools import takewhile
from typing import Any, NamedTuple

from durable_streams_client.ai.ag_ui import MESSAGES_REPLACED, RESPONSE_STARTED, TERMINAL_TYPES, OpenItems, is_marker
from durable_streams_client.ai.chats import RequestError
from durable_streams_client.ai.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.providers.fields import get_object, get_objects, get_text, to_text
from durable_streams_client.ai.tanstack_messages import LIBRARY_PART_TYPES, Message, MessageBuilder, needs_library
from durable_streams_client.types import START, Offset

UNANSWERED_CALL_ERROR = "The tool call was interrupted."


class Checkpoint(NamedTuple):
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


class ChatLog:
    """The events of a chat's stream up to the offset ``tail``, and the state that results from them."""

    def __init__(self, chat_id: str) -> None:
        self.tail = START
        self.open_items = OpenItems(chat_id)
        self._events: list[Chunk] = []
        self._builder = MessageBuilder()
        self._asked: list[object] = []
        """The outline of the last message before each response, including messages that were edited later."""
        self._terminal: Chunk = {}
        """The event that ended the latest response."""
        self._latest_start = Checkpoint(0, START, 0, "")
        self._library_start: Checkpoint | None = None
        """The start of the first response that only TanStack AI can build."""

    @property
    def latest_response_id(self) -> str:
        """The ID of the latest response, or an empty string."""
        return self._latest_start.response_id

    @property
    def title(self) -> str:
        """The text of the first message."""
        return " ".join(get_text(part, "content") for part in _iter_parts(self._builder.messages[:1], "text"))

    def extend(self, events: Iterable[Chunk], next_offset: Offset) -> None:
        """Apply the events between ``tail`` and ``next_offset``."""
        for count, event in enumerate(events, 1):
            self._events.append(event)
            self._builder.apply(event)
            self.open_items.observe(event)
            if is_marker(event, RESPONSE_STARTED):
                self._latest_start = Checkpoint(len(self._events), self.tail, count, event["value"])
                self._terminal = {}
                self._asked += _outline(self._builder.messages[-1:])
            elif event.get("type") in TERMINAL_TYPES:
                self._terminal = event
            elif event.get("name") == MESSAGES_REPLACED:
                self._library_start = None  # A page cannot replay this event.
            elif needs_library(event):
                self._library_start = self._library_start or self._latest_start
        self.tail = next_offset

    def build_messages(self, checkpoint: Checkpoint | None = None) -> list[Message]:
        """Return a copy of the messages at a checkpoint, or by default at the tail."""
        builder = self._builder
        if checkpoint is not None and checkpoint.event_count < len(self._events):
            builder = MessageBuilder()
            for event in self._events[: checkpoint.event_count]:
                builder.apply(event)
        return repair_surrogates(builder.messages)

    def find_checkpoint(self) -> Checkpoint:
        """Return the latest position from which a new page reaches the same state as the open pages.

        A page must replay a response that waits for it, in order to execute its tools or to ask for approval.
        """
        is_pending = self.open_items.response_id or self._find_interrupt_ids() or self._find_pending_calls()
        start = self._library_start or (self._latest_start if is_pending else None)
        if start is not None and start.event_count < len(self._events):
            return start
        return Checkpoint(len(self._events), self.tail, 0, self.latest_response_id)

    def plan_request(self, body: Mapping[str, Any]) -> list[Chunk]:
        """Return the events that store what a request changes.

        Raises:
            RequestError: The request conflicts with a change that its page has not seen.
        """
        stored, sent = self.build_messages(), repair_surrogates(body["messages"])
        if sent[-1]["role"] == "user" and not body.get("resume"):
            messages = self._merge(stored, sent, get_object(body, "data").get("lastResponseId"))
            # Providers reject a prompt in which a tool call has no result.
            error = {"state": "error", "error": UNANSWERED_CALL_ERROR}
            results: list[Chunk] = [{"toolCallId": call_id, **error} for call_id in _find_unanswered_calls(messages)]
        else:
            messages, results = stored, self._accept_results(sent, get_objects(body, "resume"))
        keep = _count_common_prefix(stored, messages)
        is_append = keep == len(stored) and all(map(_is_plain_text, messages[keep:]))
        # Only pages send `data`, and only chatConnection sends `runId`. The official transport cannot load the history
        # again, so it needs a copy of all messages.
        has_diverged = "data" in body and _outline(sent) != _outline(messages)
        events: list[Chunk]
        if "runId" not in body and (has_diverged or not is_append):
            events = [{"type": "MESSAGES_SNAPSHOT", "messages": messages}]
        elif is_append:
            events = [event for message in messages[keep:] for event in _encode_text(message)]
        else:
            events = [{"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {"keep": keep, "add": messages[keep:]}}]
        return [*events, *map(_encode_result, results)]

    def _merge(self, stored: list[Message], sent: list[Message], last_response_id: object) -> list[Message]:
        """Return the chat's messages after a request that ends with a user's message."""
        stored_by_id = {message["id"]: message for message in stored}
        if last_response_id == self.latest_response_id:
            # The page has seen every request, so it omits or changes a message only on purpose.
            return [
                _strip(message) if message["role"] == "user" or self._needs_copy(message) else stored_by_id[key]
                for message in sent
                if (key := message["id"]) in stored_by_id or message["role"] == "user"
            ]
        # Unknown questions before the page's last answer belong to a chat that was deleted or has expired.
        questions = [*map(_strip, takewhile(lambda message: message["role"] == "user", reversed(sent)))][::-1]
        if sent[-1]["id"] not in self._builder.known_ids:
            return [*stored, *(message for message in questions if message["id"] not in self._builder.known_ids)]
        if last_response_id is None:
            last_question = [message for message in stored if message["role"] == "user"][-1:]
            if not last_question or last_question[0]["id"] != sent[-1]["id"]:
                raise RequestError("to change an earlier turn, send data.lastResponseId", HTTPStatus.CONFLICT)
            # An earlier text of the question comes from a page that has missed an edit.
            if _outline(last_question) == _outline(sent[-1:]) or _outline(sent[-1:])[0] not in self._asked:
                return [*stored[: stored.index(last_question[0])], questions[-1]]
        raise RequestError("the chat has changed in another tab; check its messages and try again", HTTPStatus.CONFLICT)

    def _needs_copy(self, message: Message) -> bool:
        """Return whether only pages can build an answer. Otherwise a page's copy is ignored: it could be forged."""
        has_library_parts = any(_iter_parts([message], *LIBRARY_PART_TYPES))
        return self._library_start is not None and message["role"] == "assistant" and has_library_parts

    def _accept_results(self, sent: Sequence[Message], resume: Sequence[Chunk]) -> list[Chunk]:
        """Return the new tool results of a request that continues the latest response."""
        pending_ids = self._find_pending_calls()
        results = [part for part in _iter_parts(sent, "tool-result") if part.get("toolCallId") in pending_ids]
        resumed_ids = {get_text(entry, "interruptId") for entry in resume}
        if not (results or resumed_ids) or not resumed_ids <= self._find_interrupt_ids():
            raise RequestError("the chat is not waiting for these tool results or approvals", HTTPStatus.CONFLICT)
        return results

    def _find_interrupt_ids(self) -> set[str]:
        return {get_text(item, "id") for item in get_objects(get_object(self._terminal, "outcome"), "interrupts")}

    def _find_pending_calls(self) -> list[str]:
        """Return the IDs of the tool calls that the latest response has left to the pages."""
        is_finished = self._terminal.get("type") == "RUN_FINISHED" and not self.open_items.response_id
        is_cancelled = get_object(self._terminal, "outcome").get("type") == "cancelled"
        return _find_unanswered_calls(self._builder.messages) if is_finished and not is_cancelled else []


def is_valid_message(message: object) -> bool:
    """Return whether a value from a page has the shape of a TanStack AI message."""
    match message:
        case {"id": str(key), "role": str(role), "parts": list(parts), **fields} if key:
            return isinstance(fields.get("metadata"), dict | None) and all(_is_valid_part(part, role) for part in parts)
        case _:
            return False


def _is_valid_part(part: object, role: str) -> bool:
    match part:
        case {"type": "text", "content": str()}:
            return True
        case {"type": "tool-call", "id": str()} | {"type": "tool-result"}:
            return role != "user"
        case {"type": str(part_type)}:
            return part_type not in ("text", "tool-call")
        case _:
            return False


def _iter_parts(messages: Iterable[Message], *part_types: str) -> Iterator[Chunk]:
    return (part for message in messages for part in message["parts"] if part.get("type") in part_types)


def _find_unanswered_calls(messages: Iterable[Message]) -> list[str]:
    return [
        call["id"]
        for call in _iter_parts(messages, "tool-call")
        if "output" not in call and not get_object(call, "metadata").get("providerExecuted")
    ]


def _count_common_prefix(old: Sequence[Message], new: Sequence[Message]) -> int:
    count = min(len(old), len(new))
    return next((index for index in range(count) if old[index] != new[index]), count)


def _strip(message: Message) -> Message:
    """Return a page's message without the fields that differ between pages, such as ``createdAt``."""
    return {key: message[key] for key in ("id", "role", "parts", "name", "metadata") if message.get(key) is not None}


def _outline(messages: Iterable[Message]) -> list[object]:
    """Return the IDs and the text of messages, which all versions of TanStack AI build in the same way."""
    return [(message["id"], [part.get("content") for part in _iter_parts([message], "text")]) for message in messages]


def _is_plain_text(message: Message) -> bool:
    """Return whether AG-UI's text events can carry a whole message."""
    match message["parts"]:
        case [{"type": "text", "content": str(text), **other_fields}]:
            return bool(text) and not other_fields
        case _:
            return False


def _encode_text(message: Message) -> Iterator[Chunk]:
    fields: Chunk = {key: message[key] for key in ("role", "name", "metadata") if key in message}
    yield {"type": "TEXT_MESSAGE_START", "messageId": message["id"], **fields}
    yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": message["id"], "delta": message["parts"][0]["content"]}
    yield {"type": "TEXT_MESSAGE_END", "messageId": message["id"]}


def _encode_result(part: Chunk) -> Chunk:
    call_id = part["toolCallId"]
    event = {"type": "TOOL_CALL_RESULT", "messageId": f"{call_id}-result", "toolCallId": call_id, "role": "tool"}
    if metadata := get_object(part, "metadata"):
        event["metadata"] = metadata
    if part.get("state") == "error":
        return {**event, "state": "output-error", "content": json.dumps({"error": part.get("error")})}
    return {**event, "content": to_text(part.get("content", ""))}
