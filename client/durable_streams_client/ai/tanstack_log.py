"""The state of a TanStack AI chat, and the events with which a page's request changes it. Performs no I/O."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from itertools import chain, pairwise, takewhile
from typing import Any, Literal, NamedTuple

from durable_streams_client.ai.ag_ui import (
    COMPACTED,
    MESSAGES_REPLACED,
    RESPONSE_ENDED,
    RESPONSE_STARTED,
    TERMINAL_TYPES,
    OpenItems,
    is_compaction,
    is_marker,
    is_replacement,
    require_supported_events,
)
from durable_streams_client.ai.ag_ui_compaction import select_retained
from durable_streams_client.ai.chats import MAX_CHAT_BYTES, RequestError, validate_messages
from durable_streams_client.ai.chunks import Chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.format_version import FORMAT_VERSION
from durable_streams_client.ai.page_input import (
    count_values,
    require_capacity,
    validate_chat_value_count,
    validate_value_count,
)
from durable_streams_client.ai.providers.fields import get_object, get_objects, get_text
from durable_streams_client.ai.references import resolve_references, validate_change
from durable_streams_client.ai.tanstack_input import (
    count_event_values,
    count_output_values,
    resolve_question,
    to_allowed_result,
)
from durable_streams_client.ai.tanstack_messages import Message, MessageBuilder, needs_library
from durable_streams_client.ai.tanstack_prompt import UNANSWERED_CALL_ERROR, is_hosted_call
from durable_streams_client.ai.versions import select_removed
from durable_streams_client.types import START, Offset

Status = Literal["finished", "stopped", "failed"]
_MIN_DISCARDED_BYTES = 64 * 1024
"""A compaction copies the retained events, so it must free more than their size, and more than this."""
_CONFLICT_TEXT = "the chat has changed since this page last read it; check its messages and try again"
_UNPROVEN_TEXT = (
    "the request lacks or changes stored messages; reload the page, or use chatConnection to remove messages"
)
_MAX_REQUEST_ID_LENGTH = 128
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


class _Override(NamedTuple):
    """The backend's decision on a message that it has replaced or removed.

    Attributes:
        withdrawn_parts: The parts of each earlier version, which no page may bring back.
        replacement: The backend's version, or None if the backend has removed the message.
    """

    withdrawn_parts: list[object]
    replacement: Message | None


class ChatLog:
    """The events of a chat's stream up to the offset ``tail``, and the state that results from them."""

    def __init__(self, chat_id: str) -> None:
        self.tail = START
        self.open_items = OpenItems(chat_id)
        self._events: list[Chunk] = []
        self.load_size = LoadSize()
        self._value_count = 0
        """The number of JSON values that count against the chat's limit."""
        self._compacted_count = 0
        """The number of events before the latest compaction. Pages cannot rely on their offsets."""
        self._builder = MessageBuilder()
        self._overrides: dict[str, _Override] = {}
        self.request_ids: list[str] = []
        """The ID that ``chatConnection`` has given to the request of each response, or else an empty string."""
        self.starts: dict[str, Checkpoint] = {}
        """The start of each response by its ID. An update by the backend counts as an empty response."""
        self._terminal: Chunk = {}
        """The event that ended the latest response."""
        self._endings: dict[str, tuple[int, Chunk]] = {}
        """The last terminal event of each response, after the number of events up to and including it."""
        self._latest_start = Checkpoint(0, START, 0, "")
        self._library_start: Checkpoint | None = None
        """The start of the first response that only TanStack AI can build."""

    @property
    def latest_response_id(self) -> str:
        """The ID of the latest response, or an empty string."""
        return self._latest_start.response_id

    @property
    def is_pending(self) -> bool:
        """Whether the latest response is in flight or waits for a page."""
        return bool(self.open_items.response_id or self._find_interrupts() or self._find_pending_calls())

    @property
    def title(self) -> str:
        """The text of the first user message."""
        questions = [message for message in self._builder.messages if message["role"] == "user"]
        return " ".join(get_text(part, "content") for part in _iter_parts(questions[:1], "text"))

    @property
    def messages_before_answer(self) -> list[Message]:
        """The messages up to and including the last question. They are not copies."""
        messages = self._builder.messages
        while messages and messages[-1]["role"] != "user":
            messages.pop()
        return messages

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
            self._value_count += count_event_values(event)
        if is_replacement(event):
            self._apply_replacement(event)
        else:
            self._builder.apply(event)
        self.open_items.observe(event)
        if is_marker(event, RESPONSE_STARTED):
            self._latest_start = Checkpoint(len(self._events), self.tail, count, event["value"])
            self._terminal = {}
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
        before = _index(self._build_messages_before(response_id))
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
        if self.open_items.response_id or not any(self.request_ids):
            return None
        retained = select_retained(self._events)
        data = encode_chunks(retained)
        if self.load_size.size_bytes - len(data) <= max(_MIN_DISCARDED_BYTES, len(data)):
            return None
        builder = MessageBuilder()
        for event in retained:
            builder.apply(event)
        if builder.messages != self._builder.messages:  # A snapshot can inherit fields from the one that it replaces.
            return None
        template = b'{"type":"CUSTOM","name":"%b","value":%b,"formatVersion":%d}'
        return template % (COMPACTED.encode(), data, FORMAT_VERSION)

    def find_replay(self, checkpoint: Checkpoint) -> list[Chunk]:
        """Return the events that a page must replay after a checkpoint, unless it can read them from the stream."""
        if not any(self.request_ids):
            return []
        ended_count = self._latest_start.event_count if self.open_items.response_id else len(self._events)
        ended = self._events[checkpoint.event_count : ended_count]
        retained = select_retained(ended)
        if len(retained) == len(ended) and checkpoint.event_count > self._compacted_count:
            return []
        return [*retained, *self._events[ended_count:]]

    def find_new_messages(self, events: Sequence[Chunk]) -> list[Message]:
        """Return the new or changed user messages that the result of ``plan_request`` stores."""
        builder = MessageBuilder()
        added: list[Message] = []
        for event in events:
            if is_replacement(event):
                added += [item for item in event["value"]["add"] if isinstance(item, dict)]
            else:
                builder.apply(event)
        versions = self._builder.index_versions()
        questions = _index_questions([*added, *builder.messages])
        return [message for key, message in questions.items() if message != versions.get(key)]

    def _apply_replacement(self, event: Chunk) -> None:
        old_count = len(self._builder.removed)
        self._builder.apply(event)
        self._library_start = None  # A page cannot replay this event.
        if not event["value"].get("byBackend"):
            return
        for item in event["value"]["add"]:
            key = item if isinstance(item, str) else item["id"]
            override = self._overrides.get(key)
            if override is not None and override.replacement is None:  # The backend has restored the message.
                self._overrides[key] = override._replace(replacement=self._builder.find(key))
        for key in _index(self._builder.removed[old_count:]):
            withdrawn_parts = [version["parts"] for version in self._builder.removed_by_id[key]]
            self._overrides[key] = _Override(withdrawn_parts, self._builder.find(key))

    def build_messages(self, checkpoint: Checkpoint | None = None) -> list[Message]:
        """Return a copy of the messages at a checkpoint, or by default at the tail."""
        builder = self._builder
        if checkpoint is not None and checkpoint.event_count < len(self._events):
            builder = MessageBuilder()
            for event in self._events[: checkpoint.event_count]:
                builder.apply(event)
        # One call for all messages would hold the GIL for too long.
        return list(map(repair_surrogates, builder.messages))

    def build_removed_messages(self) -> list[Message]:
        """Return a copy of each message and version that is no longer in the conversation, oldest first."""
        return list(map(repair_surrogates, select_removed(self._builder.removed, self._builder.messages)))

    def find_checkpoint(self) -> Checkpoint:
        """Return the latest position from which a new page reaches the same state as the open pages.

        A page must replay a response that waits for it, in order to execute its tools or to ask for approval.
        """
        start = self._library_start or (self._latest_start if self.is_pending else None)
        if start is not None and start.event_count < len(self._events):
            return start
        return Checkpoint(len(self._events), self.tail, 0, self.latest_response_id)

    def find_error(self, checkpoint: Checkpoint) -> str:
        """Return the text with which the latest response has failed before a checkpoint, or an empty string."""
        if checkpoint.event_count < len(self._events) or self._terminal.get("type") != "RUN_ERROR":
            return ""
        return get_text(self._terminal, "message")

    def count_unchanged(self, messages: Sequence[Message], after: str) -> int:
        """Return how many leading messages a page already has, if its history is from the response ``after``."""
        known = self._build_messages_before(after)
        while known and known[-1]["role"] != "user":  # That response may have changed the messages after its question.
            known.pop()
        return _count_common_prefix(known, messages)

    def _build_messages_before(self, response_id: str) -> list[Message]:
        return self.build_messages(self.starts[response_id]) if response_id in self.starts else []

    def plan_update(self, messages: list[Message]) -> list[Chunk]:
        """Return the events with which the backend replaces the conversation, or none if nothing changes.

        Raises:
            ValueError: A message is invalid.
        """
        stored = self.build_messages()
        if messages == stored:
            return []
        if messages:
            validate_messages(messages, _is_valid_backend_message)
        messages = [repair_surrogates(_strip(message)) for message in messages]
        events = [self._encode_replacement(stored, messages, byBackend=True)]
        if not any(self.request_ids):  # The pages may use the official transport.
            events.append({"type": "MESSAGES_SNAPSHOT", "messages": messages})
        return [*events, *_encode_interruptions(_find_unanswered_calls(messages))]

    def plan_request(self, body: Mapping[str, Any], client_tools: Collection[str]) -> list[Chunk]:
        """Return the events that store what a request changes.

        Raises:
            RequestError: The request conflicts with a change that its page has not seen, or it has the result of a
                tool that is not in ``client_tools``, or the chat is full.
        """
        self.load_size.require_capacity()
        stored = self.build_messages()
        body = {**body, "messages": self._list_sent_messages(body, stored)}
        sent = list(map(repair_surrogates, body["messages"]))
        self._restore_answer_id(sent)
        last_response_id = self._find_last_response_id(body)
        removed_ids = set(body.get("removedIds", ()))
        shown_ids = removed_ids | _index(sent).keys()
        # An empty ID proves nothing: the page may still show a chat that was deleted.
        is_current = bool(last_response_id) and last_response_id == self.latest_response_id
        is_proven = "removedIds" in body and is_current and _index_questions(stored).keys() <= shown_ids
        if sent[-1]["role"] == "user" and not body.get("resume"):
            if is_proven:
                messages = _add_missed_answers(stored, self._resolve(sent), removed_ids, asked_id=sent[-1]["id"])
            else:
                messages = self._apply_question(stored, sent, body)
            if not messages or messages[-1]["id"] != sent[-1]["id"]:  # The backend has removed the question.
                raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
            pending = {}
            results = []
        else:
            messages = _add_missed_answers(stored, self._resolve(sent), removed_ids) if is_proven else stored
            pending = self._find_pending_calls()
            results = self._accept_results(messages, sent, get_objects(body, "resume"), client_tools)
            _require_same_last_turn(stored, messages)
        require_capacity(messages, [*self._builder.removed, *stored])
        interrupted_ids = [call_id for call_id in _find_unanswered_calls(messages) if call_id not in pending]
        events = self._encode_change(stored, messages, body)
        events += [*map(_encode_result, results), *_encode_interruptions(interrupted_ids)]
        # The response can store a payload as the result of a tool.
        payload_count = sum(count_output_values(entry.get("payload")) for entry in get_objects(body, "resume"))
        validate_chat_value_count(self._value_count + sum(map(count_event_values, events)) + payload_count)
        return events

    def _list_sent_messages(self, body: Mapping[str, Any], stored: list[Message]) -> list[Message]:
        """Return all messages of a page. The tool results in a referenced answer are not the page's, so it has none."""
        after = get_text(body, "after")
        history = stored if after == self.latest_response_id else self._build_messages_before(after)
        known = [message if message["role"] == "user" else {**message, "parts": []} for message in history]
        sent = resolve_references(body, known)
        if sent is not None:
            return sent
        # The page shows a chat that was deleted, so only what follows its references can still apply.
        uploaded = list(takewhile(lambda item: not isinstance(item, str), reversed(body["messages"])))
        if not uploaded:
            raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
        return uploaded[::-1]

    def _restore_answer_id(self, sent: list[Message]) -> None:
        """Give the stored ID to an answer that a page has sent before the response named it.

        Until then, as during its first reasoning, the answer has a random ID in each page. A page has at most one such
        answer, which is recognized by its opening.
        """
        versions = self._builder.index_versions()
        unnamed = [index for index, message in enumerate(sent) if _is_unnamed_answer(message, versions)]
        if not unnamed:
            return
        answer = sent[unnamed[-1]]
        sent_ids = {message["id"] for message in sent}
        matching_ids = [
            key
            for key, version in versions.items()
            if key not in sent_ids and _describe_opening(version["parts"]).startswith(answer["opening"])
        ]
        if not matching_ids:
            return
        # Several answers can start alike. Prefer the one at the same position, and otherwise take the newest.
        stored_successors = {first["id"]: second["id"] for first, second in pairwise(self._builder.messages)}
        successor_id = stored_successors.get(sent[unnamed[-1] - 1]["id"]) if unnamed[-1] > 0 else None
        answer["id"] = successor_id if successor_id in matching_ids else matching_ids[-1]

    def _find_last_response_id(self, body: Mapping[str, Any]) -> str | None:
        """Return the latest response that a request's page has seen, or None if the page names none."""
        # The official transport can send application data only.
        for fields in (body, get_object(body, "data")):
            if isinstance(response_id := fields.get("lastResponseId"), str):
                return response_id
        # Only pages send `data`. Any other caller has seen no response, so it can only add messages.
        return None if "data" in body else ""

    def _resolve(self, sent: Sequence[Message]) -> list[Message]:
        """Return the messages that a page has sent. Only the content of questions comes from the page."""
        versions: dict[str, list[Message]] = {}
        for version in reversed([*self._builder.removed, *self._builder.messages]):
            newer = versions.setdefault(version["id"], [])
            if not newer or newer[-1] is not version:
                newer.append(version)
        messages = []
        for message in sent:
            override = self._overrides.get(message["id"])
            if override is not None and override.replacement is None:
                continue
            if message["role"] != "user":
                if message["id"] in versions:
                    messages.append(repair_surrogates(versions[message["id"]][0]))
                continue
            question = resolve_question(_strip(message), versions.get(message["id"], []))
            if override is not None and override.replacement and question["parts"] in override.withdrawn_parts:
                messages.append(override.replacement)
            else:
                messages.append(question)
        return messages

    def _apply_question(self, stored: list[Message], sent: Sequence[Message], body: Mapping[str, Any]) -> list[Message]:
        """Return the conversation after a question whose page has not proved that it has shown every turn.

        New questions are appended. A page without ``chatConnection`` can also edit or regenerate a stored question,
        unless it is known to be stale.
        """
        versions = self._builder.index_versions()
        last_response_id = self._find_last_response_id(body)
        if last_response_id is None:
            last_response_id = self.latest_response_id
        may_edit = "removedIds" not in body and last_response_id == self.latest_response_id
        last = sent[-1]
        if last["id"] not in versions:
            kept = stored
            # Unknown questions before the page's last answer were refused, or belong to a chat that no longer exists.
            questions = list(takewhile(lambda message: message["role"] == "user", reversed(sent)))
            added = [message for message in reversed(questions) if message["id"] not in versions]
        elif may_edit and last["id"] in _index_questions(stored):
            kept = list(takewhile(lambda message: message["id"] != last["id"], stored))
            added = [last]
        else:
            raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
        seen_questions = _index_questions(self._build_messages_before(last_response_id))
        # Unless the page lists its removals, each absent question that it should have counts as removed.
        removed_ids = set(body.get("removedIds", seen_questions))
        if _has_changed(kept, seen_questions, self._resolve(sent), removed_ids):
            raise RequestError(_UNPROVEN_TEXT if may_edit else _CONFLICT_TEXT, HTTPStatus.CONFLICT)
        return [*kept, *self._resolve(added)]

    def _encode_change(self, stored: list[Message], messages: list[Message], body: Mapping[str, Any]) -> list[Chunk]:
        versions = self._builder.index_versions()
        added = messages[len(stored) :]
        is_append = messages[: len(stored)] == stored and all(
            message["id"] not in versions and _is_plain_text(message) for message in added
        )
        # Only pages send `data`, and only chatConnection sends `runId`. The official transport cannot load the history
        # again, so it needs a copy of all messages.
        has_diverged = "data" in body and _outline(body["messages"]) != _outline(messages)
        if "runId" not in body and (has_diverged or not is_append):
            return [{"type": "MESSAGES_SNAPSHOT", "messages": messages}]
        if is_append:
            return [event for message in added for event in _encode_text(message)]
        return [self._encode_replacement(stored, messages)]

    def _encode_replacement(self, stored: list[Message], messages: list[Message], **fields: object) -> Chunk:
        keep = _count_common_prefix(stored, messages)
        versions = self._builder.index_versions()
        added = [message["id"] if versions.get(message["id"]) == message else message for message in messages[keep:]]
        return {"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {"keep": keep, "add": added, **fields}}

    def _accept_results(
        self, messages: list[Message], sent: Sequence[Message], resume: Sequence[Chunk], client_tools: Collection[str]
    ) -> list[Chunk]:
        """Return the new tool results of a request that continues the latest response."""
        unanswered = _find_unanswered_calls(messages)
        pending = {key: call for key, call in self._find_pending_calls().items() if key in unanswered}
        last_results = {get_text(part, "toolCallId"): part for part in _iter_parts(sent, "tool-result")}
        results = [part for key, part in last_results.items() if key in pending]
        interrupts = self._find_interrupts()
        resumed_ids = {get_text(entry, "interruptId") for entry in resume}
        if not (results or resumed_ids) or not resumed_ids <= interrupts.keys():
            raise RequestError("the chat is not waiting for these tool results or approvals", HTTPStatus.CONFLICT)
        client_call_ids = {key for key in pending if unanswered[key].get("name") in client_tools}
        for entry in resume:
            # The agent would execute these arguments, while the chat shows the model's.
            has_arguments = get_object(entry, "payload").get("editedArgs") is not None
            call_id = get_text(interrupts[get_text(entry, "interruptId")], "toolCallId")
            if has_arguments and call_id not in client_call_ids:
                text = "an approval cannot change the arguments of a backend tool; send it without editedArgs"
                raise RequestError(text, HTTPStatus.FORBIDDEN)
        # A page adds an error to a call that its user has denied. The backend reports that for its own tools.
        results = [
            part
            for part in results
            if part["toolCallId"] in client_call_ids or not (resume and part.get("state") == "error")
        ]
        answered_ids = [part["toolCallId"] for part in results]
        for entry in resume:
            interrupt = interrupts[entry["interruptId"]]
            if _is_result(interrupt, get_object(entry, "payload")):
                answered_ids.append(get_text(interrupt, "toolCallId"))
        for call_id in answered_ids:
            if call_id not in client_call_ids:
                name = unanswered.get(call_id, {}).get("name")
                text = f"a page cannot supply the result of the tool {name!r}, which is not in client_tools"
                raise RequestError(text, HTTPStatus.FORBIDDEN)
        return results

    def _find_interrupts(self) -> dict[str, Chunk]:
        return {get_text(item, "id"): item for item in get_objects(get_object(self._terminal, "outcome"), "interrupts")}

    def _find_pending_calls(self) -> dict[str, Chunk]:
        """Return the tool calls that the latest response has left without a result, by their IDs."""
        is_finished = self._terminal.get("type") == "RUN_FINISHED" and not self.open_items.response_id
        is_cancelled = get_object(self._terminal, "outcome").get("type") == "cancelled"
        return _find_unanswered_calls(self._builder.messages) if is_finished and not is_cancelled else {}


def parse_request(body: Any) -> Chunk:
    """Return a page's request without its copies of stored content, which therefore cannot make it invalid.

    Raises:
        RequestError: The request is invalid.
    """
    validate_value_count(count_values(body))
    if isinstance(body, dict) and isinstance(body.get("messages"), list):
        body = {**body, "messages": list(map(_drop_stored_content, body["messages"]))}
    validate_change(body, _is_valid_message)
    request: Chunk = body
    _validate_resume(request.get("resume", []))
    request_id = request.get("runId", "")
    if not isinstance(request_id, str) or len(request_id) > _MAX_REQUEST_ID_LENGTH:
        raise RequestError(f'"runId" must be a string of at most {_MAX_REQUEST_ID_LENGTH} characters')
    return request


def _validate_resume(resume: Any) -> None:
    if not isinstance(resume, list) or not all(map(_is_resolution, resume)):
        raise RequestError('"resume" must be an array of objects, each with "interruptId" and "status"')
    if len({entry["interruptId"] for entry in resume}) < len(resume):
        raise RequestError('"resume" must answer each interrupt only once')


def _is_resolution(value: object) -> bool:
    match value:
        case {"interruptId": str(), "status": "resolved" | "cancelled"}:
            return True
        case _:
            return False


def _is_result(interrupt: Chunk, answer: Chunk) -> bool:
    """Return whether the answer to an interrupt supplies the result of its tool call."""
    kind = get_object(interrupt, "metadata").get("kind")
    # TanStack AI makes the payload of a denial the tool's result, even if the tool has no schema for it.
    if kind == "approval" and answer.get("approved") is False and answer.get("payload") is not None:
        return not _declares_denial_payload(get_object(interrupt, "responseSchema"))
    return kind == "client_tool"


def _declares_denial_payload(response_schema: Chunk) -> bool:
    decisions = [get_object(decision, "properties") for decision in get_objects(response_schema, "oneOf")]
    return any(get_object(fields, "approved").get("const") is False and "payload" in fields for fields in decisions)


def _require_same_last_turn(stored: Sequence[Message], messages: Sequence[Message]) -> None:
    """Reject a continuation that moves a message into or out of the last turn, whose calls alone may run."""
    if _find_answer_ids(messages) != _find_answer_ids(stored).intersection(_index(messages)):
        text = "tool results and approvals can continue only the answer to the last question"
        raise RequestError(text, HTTPStatus.CONFLICT)


def _find_answer_ids(messages: Sequence[Message]) -> set[str]:
    """Return the IDs of the messages after the last question."""
    return {message["id"] for message in takewhile(lambda message: message["role"] != "user", reversed(messages))}


def _drop_stored_content(message: object) -> object:
    match message:
        case {"id": key, "role": role, "parts": list(parts)} if role != "user":
            kept = [part for part in parts if isinstance(part, dict) and _is_used_part(part)]
            return {"id": key, "role": role, "parts": kept, "opening": _describe_opening(parts)}
        case _:
            return message


def _describe_opening(parts: Sequence[object]) -> str:
    """Return a description of a message's first part, which later events can only extend.

    It is empty unless that part can arrive before the ID of its message.
    """
    match parts:
        case [{"type": "thinking", "content": str(text)}, *_]:  # Encrypted reasoning has no text.
            return f"thinking {text}"
        case [{"type": "structured-output", "raw": str(text)}, *_]:
            return f"structured-output {text}"
        case [{"type": "tool-call", "id": str(call_id)}, *_]:
            return f"tool-call {call_id!r}"
        case [{"type": "subagent", "subagent": {"id": str(run_id)}}, *_]:
            return f"subagent {run_id!r}"
        case _:
            return ""


def _is_unnamed_answer(message: Message, versions: Mapping[str, Message]) -> bool:
    return message["role"] == "assistant" and message["id"] not in versions and bool(message.get("opening"))


def _is_used_part(part: Chunk) -> bool:
    """Return whether a part of a page's assistant message is a tool result, or text that ``_outline`` compares."""
    return part.get("type") == "tool-result" or (part.get("type") == "text" and isinstance(part.get("content"), str))


def _is_valid_backend_message(message: Any) -> bool:
    return _is_valid_message(message) and message["role"] in ("user", "assistant", "system")


def _is_valid_message(message: object) -> bool:
    """Return whether a value has the shape of a TanStack AI message."""
    match message:
        case {"id": str(key), "role": str(role), "parts": list(parts), **fields} if key:
            return isinstance(fields.get("metadata"), dict | None) and all(_is_valid_part(part, role) for part in parts)
        case _:
            return False


def _is_valid_part(part: object, role: str) -> bool:
    match part:
        case {"type": "text", "content": str()}:
            return True
        case {"type": "tool-call", "id": str()} | {"type": "tool-result" | "thinking" | "subagent"}:
            return role != "user"
        case {"type": str(part_type)}:
            return part_type not in ("text", "tool-call")
        case _:
            return False


def _iter_parts(messages: Iterable[Message], *part_types: str) -> Iterator[Chunk]:
    return (part for message in messages for part in message["parts"] if part.get("type") in part_types)


def _index(messages: Iterable[Message]) -> dict[str, Message]:
    return {message["id"]: message for message in messages}


def _index_questions(messages: Iterable[Message]) -> dict[str, Message]:
    return _index(message for message in messages if message["role"] == "user")


def _find_unanswered_calls(messages: Iterable[Message]) -> dict[str, Chunk]:
    """Return the calls without a result by their IDs. If a model reuses an ID, a result belongs to the last call."""
    calls = {call["id"]: call for call in _iter_parts(messages, "tool-call")}
    return {call_id: call for call_id, call in calls.items() if "output" not in call and not is_hosted_call(call)}


def _add_missed_answers(
    stored: Sequence[Message], shown: Sequence[Message], removed_ids: Collection[str], *, asked_id: str = ""
) -> list[Message]:
    """Return the conversation of a page that has shown every turn.

    An answer that the page has missed stays with its question, unless that is ``asked_id``, which gets a new answer.
    """
    # Each message of the page, followed by the messages that the page has missed after it.
    groups = {message["id"]: [message] for message in shown}
    leading: list[Message] = []
    group = leading
    keeps_answers = True
    for message in stored:
        key = message["id"]
        if message["role"] == "user":
            keeps_answers = key in groups and key != asked_id
        if key in groups:
            group = groups[key]
        elif keeps_answers and key not in removed_ids:
            group.append(message)
    return list(chain(leading, *groups.values()))


def _has_changed(
    kept: Sequence[Message], seen_questions: Mapping[str, Message], sent: Sequence[Message], removed_ids: set[str]
) -> bool:
    """Return whether a page has removed or edited one of the ``kept`` messages."""
    sent_by_id = _index(sent)
    for message in kept:
        key = message["id"]
        if key not in sent_by_id:
            if key in removed_ids:
                return True
        elif key in seen_questions and sent_by_id[key]["parts"] not in (message["parts"], seen_questions[key]["parts"]):
            return True
    return False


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


def _encode_interruptions(call_ids: Iterable[str]) -> Iterator[Chunk]:
    """Yield an error for each call, because providers reject a prompt in which a tool call has no result."""
    for call_id in call_ids:
        yield _encode_result({"toolCallId": call_id, "state": "error", "error": UNANSWERED_CALL_ERROR})


def _encode_result(part: Chunk) -> Chunk:
    call_id = part["toolCallId"]
    event = {"type": "TOOL_CALL_RESULT", "messageId": f"{call_id}-result", "toolCallId": call_id, "role": "tool"}
    if part.get("state") == "error":
        return {**event, "state": "output-error", "content": json.dumps({"error": part.get("error")})}
    return {**event, **to_allowed_result(part)}
