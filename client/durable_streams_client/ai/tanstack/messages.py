"""Conversion of AG-UI events to the messages of TanStack AI. Performs no I/O.

``MessageBuilder`` mirrors the ``StreamProcessor`` of TanStack AI 1.x, and tests/interop/test_ai_frontends.py compares
the two. A page replays the events that it does not mirror exactly: see ``needs_library``.
"""

import contextlib
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import append_text, get_object, get_objects, get_text
from durable_streams_client.ai.chats.json_incremental import parse_json
from durable_streams_client.ai.chats.json_validation import exceeds_depth
from durable_streams_client.ai.chats.throttled_log import ThrottledLog
from durable_streams_client.ai.tanstack.events import MAX_EVENT_DEPTH, is_replacement

Message = dict[str, Any]
Part = dict[str, Any]
_LIBRARY_TYPES = ("ACTIVITY_", "SUBAGENT_")
_LIBRARY_CUSTOM_EVENTS = ("structured-output.start", "structured-output.complete", "ui-resource", "approval-requested")
_MEDIA_PART_TYPES = ("image", "audio", "video", "document")
_REDACTED_ID_PREFIX = "redacted_thinking-"
_OPEN_CALL_STATES = ("awaiting-input", "input-streaming")

log = ThrottledLog(__name__)


def needs_library(event: Chunk) -> bool:
    """Return whether only TanStack AI itself applies an event exactly, so that a snapshot must end before it."""
    match event:
        case {"type": "CUSTOM", "name": name}:
            return name in _LIBRARY_CUSTOM_EVENTS
        case {"type": "MESSAGES_SNAPSHOT"}:
            return not all(map(_is_conversation_message, get_objects(event, "messages")))
        case _:
            return str(event.get("type")).startswith(_LIBRARY_TYPES)


def _is_conversation_message(message: Chunk) -> bool:
    return message.get("role") != "activity" and "subagentRunId" not in message


@dataclass(eq=False)
class _Draft:
    """A message, and the state for adding deltas to it."""

    message: Message
    text: str | None = None
    """The text since the last tool call, or None before the first text event."""
    is_after_tool_call: bool = False
    thinking: Part | None = None
    is_structured: bool = False
    """Whether text deltas belong to the structured output."""
    is_removed: bool = False

    def add_text(self, delta: str) -> None:
        """Extend the current text, which replaces a text part at the end of the message."""
        if not isinstance(delta, str):
            raise TypeError(f"a text delta must be a string, not {type(delta).__name__}")
        parts = self.message["parts"]
        if parts and parts[-1].get("type") == "text":
            parts.pop()
        part = {"type": "text", "content": self.text}
        self.text = None  # A second reference would make `append_text` copy the text.
        append_text(part, "content", delta)
        self.text = part["content"]
        parts.append(part)

    def reset(self) -> None:
        """Forget the state for adding deltas."""
        self.text = None
        self.is_after_tool_call = False
        self.thinking = None
        self.is_structured = False


class MessageBuilder:
    """The messages of a chat, built from its events."""

    def __init__(self) -> None:
        self._open_chunk: dict[str, str] = {}
        """The kind and ID of the part that ``_CHUNK`` events are adding to, if any. Any other event ends it."""
        self._run_ids: set[str] = set()
        self.removed: list[Message] = []
        """The messages and versions that have left the conversation, oldest first. Some may have returned since."""
        self.removed_by_id: dict[str, list[Message]] = {}
        """The entries of ``removed`` by their IDs, without consecutive duplicates."""
        self.replacement: tuple[list[Message], list[Message]] = ([], [])
        """The messages that the latest replacement or snapshot has replaced, and those that it has put there."""
        self._drafts: list[_Draft] = []
        self._by_id: dict[str, _Draft] = {}
        self._calls: dict[str, tuple[Message, Part]] = {}
        """The last call with each ID."""
        self._call_stacks: dict[str, list[tuple[_Draft, Part]]] = {}
        """All calls with each ID, because a model can reuse one."""
        self._answered_call_ids: set[str] = set()
        """The call IDs that have had a result in any message."""
        self._subagent_owners: dict[str, _Draft] = {}
        """The first message that contains each subagent, at any depth."""
        self._changed_drafts: set[_Draft] = set()
        """The messages that have had events since the latest replacement."""
        self._reset_deltas()

    def _reset_deltas(self) -> None:
        for draft in self._changed_drafts:
            draft.reset()
        self._changed_drafts.clear()
        self._thinking_by_id: dict[str, Part] = {}
        self._run_drafts: list[_Draft] = []
        """The assistant messages of the current run."""
        self._unnamed: _Draft | None = None
        """A message that was created for reasoning or a tool call. It takes the next message ID."""
        self._subagents: dict[str, tuple[Part, MessageBuilder]] = {}
        """The state of each subagent that has had events, and the builder of its messages."""
        self._subagent_ids_by_call: dict[str, str] = {}

    def _replace(self, keep: int, added: list[Message]) -> None:
        """Replace the messages after the first ``keep``, without visiting the kept ones."""
        self.replacement = [draft.message for draft in self._drafts[keep:]], added
        new_by_id = {message["id"]: message for message in added}
        for draft in self._drafts[keep:]:
            self._unindex(draft)
            if new_by_id.get(draft.message["id"]) != draft.message:
                self._track_removal(draft.message)
        del self._drafts[keep:]
        self._reset_deltas()
        for message in added:
            draft = _Draft(message)
            self._drafts.append(draft)
            self._by_id[message["id"]] = draft
            for call in _find_calls(message):
                self._index_call(draft, call)
            self._answered_call_ids.update(_find_result_ids(message))
            for subagent in _iter_subagents(message):
                self._index_subagent(draft, get_text(subagent, "id"))

    def _track_removal(self, message: Message) -> None:
        self.removed.append(message)
        versions = self.removed_by_id.setdefault(message["id"], [])
        if not versions or versions[-1] is not message:
            versions.append(message)

    def _index_call(self, draft: _Draft, call: Part) -> None:
        self._calls[call["id"]] = draft.message, call
        self._call_stacks.setdefault(call["id"], []).append((draft, call))

    def _index_subagent(self, draft: _Draft, run_id: str) -> None:
        owner = self._subagent_owners.get(run_id)
        if owner is None or owner.is_removed:
            self._subagent_owners[run_id] = draft

    def _find_subagent(self, run_id: str) -> Part | None:
        owner = self._subagent_owners.get(run_id)
        if owner is None or owner.is_removed:
            return None
        return next((subagent for subagent in _iter_subagents(owner.message) if subagent["id"] == run_id), None)

    def _unindex(self, draft: _Draft) -> None:
        draft.is_removed = True
        self._by_id.pop(draft.message["id"], None)
        for call in _find_calls(draft.message):
            stack = self._call_stacks[call["id"]]
            while stack and stack[-1][0].is_removed:
                stack.pop()
            if stack:
                owner, earlier_call = stack[-1]
                self._calls[call["id"]] = owner.message, earlier_call
            else:
                self._calls.pop(call["id"], None)

    def find(self, message_id: str) -> Message | None:
        """Return the message with this ID, if it is in the conversation."""
        draft = self._by_id.get(message_id)
        return None if draft is None else draft.message

    def _resolve_items(self, items: Sequence[str | Chunk]) -> Iterator[Message]:
        """Yield the messages that a replacement adds, without the activities that TypeScript lists among them."""
        for item in items:
            if not isinstance(item, str):
                if item.get("role") != "activity":
                    yield _convert_message(item)
            elif item in self._by_id or item in self.removed_by_id:
                yield self.find(item) or self.removed_by_id[item][-1]

    def _apply_approvals(self, decisions: Mapping[str, bool]) -> None:
        """Record the user's decisions in the calls of the last turn, including those of subagents."""
        for draft in reversed(self._drafts):
            if not decisions or draft.message["role"] == "user":
                return
            nested = [message for subagent in _iter_subagents(draft.message) for message in subagent["messages"]]
            for call in (call for message in (draft.message, *nested) for call in _find_calls(message)):
                if (approval_id := get_text(get_object(call, "approval"), "id")) in decisions:
                    call["approval"]["approved"] = decisions[approval_id]
                    call["state"] = "approval-responded"

    @property
    def messages(self) -> list[Message]:
        """The messages, in the ``UIMessage`` format."""
        return [draft.message for draft in self._drafts]

    def index_versions(self) -> dict[str, Message]:
        """Return the latest version of each message by its ID, including the messages that have been removed."""
        return {message["id"]: message for message in (*self.removed, *self.messages)}

    def apply(self, event: Chunk) -> None:
        """Apply an event. Ignore one that is unknown or malformed, so that no stored event makes a chat unreadable."""
        try:
            if subagent_id := self._find_subagent_id(event):
                self._apply_to_subagent(subagent_id, event)
            else:
                self._apply_own(event)
        except AttributeError, LookupError, TypeError, ValueError:
            kind = event.get("type") if isinstance(event, Mapping) else None
            log.warning("skipping a malformed %.80r event of a chat", kind)

    def _find_subagent_id(self, event: Chunk) -> str:
        """Return the subagent that an event changes, or an empty string."""
        run_id = get_text(event, "subagentRunId")
        if event.get("type") == "SUBAGENT_STARTED" and self._find_subagent(run_id) is None:
            return get_text(event, "parentSubagentRunId")
        return run_id or self._subagent_ids_by_call.get(get_text(event, "toolCallId"), "")

    def _apply_to_subagent(self, run_id: str, event: Chunk) -> None:
        if run_id not in self._subagents:
            if (found := self._find_subagent(run_id)) is None:
                return
            builder = MessageBuilder()
            builder._replace(0, found["messages"])
            self._subagents[run_id] = found, builder
        subagent, builder = self._subagents[run_id]
        if event["type"] == "SUBAGENT_STARTED" and event["subagentRunId"] == run_id:
            subagent["status"] = "running"
            subagent.pop("interruptIds", None)
            subagent.pop("error", None)
        elif subagent["status"] == "error":
            return
        elif event["type"] in ("SUBAGENT_FINISHED", "SUBAGENT_ERROR"):
            _end_subagent(subagent, event)
        else:
            if event["type"] in ("TOOL_CALL_START", "TOOL_CALL_CHUNK") and "toolCallId" in event:
                self._subagent_ids_by_call[event["toolCallId"]] = run_id
            elif event["type"] == "SUBAGENT_STARTED":
                self._index_subagent(self._subagent_owners[run_id], event["subagentRunId"])
            builder._apply_own(event)
            subagent["messages"] = builder.messages

    def _apply_own(self, event: Chunk) -> None:
        if event.get("type") in ("TEXT_MESSAGE_CHUNK", "TOOL_CALL_CHUNK", "REASONING_MESSAGE_CHUNK"):
            self._apply_chunk(event)
            return
        if self._open_chunk and event.get("type") != "REASONING_ENCRYPTED_VALUE":
            self._end_chunk()
        self._dispatch(event)

    def _dispatch(self, event: Chunk) -> None:
        match event:
            case {"type": "TEXT_MESSAGE_START" | "TEXT_MESSAGE_CONTENT" | "TEXT_MESSAGE_END", "messageId": str()}:
                self._apply_text(event)
            case {"type": "TOOL_CALL_START", "toolCallId": str()}:
                self._start_call(event)
            case {"type": "TOOL_CALL_ARGS" | "TOOL_CALL_END" | "TOOL_CALL_RESULT", "toolCallId": str(call_id)}:
                if call_id in self._calls:
                    self._update_call(*self._calls[call_id], event)
            case {"type": "REASONING_MESSAGE_START" | "REASONING_MESSAGE_CONTENT" | "REASONING_ENCRYPTED_VALUE"}:
                self._apply_reasoning(event)
            case {"type": "RUN_STARTED"}:
                self._run_ids.add(get_text(event, "runId"))  # TypeScript repeats the event when it stops a run.
            case {"type": "RUN_FINISHED" | "RUN_ERROR"}:
                self._end_run(event)
            case {"type": "SUBAGENT_STARTED", "subagentRunId": str(run_id)}:
                names = ("name", "description", "parentSubagentRunId", "parentToolCallId", "metadata")
                subagent = {"id": run_id, "status": "running", "messages": []}
                subagent |= {name: event[name] for name in names if name in event}
                draft = self._draft(None)
                draft.message["parts"].append({"type": "subagent", "subagent": subagent})
                self._index_subagent(draft, run_id)
            case {"type": "MESSAGES_SNAPSHOT", "messages": list(messages)}:
                self._replace(0, _convert_snapshot(messages, self._by_id, self._calls))
            case {"value": {"keep": keep, "add": items}} if is_replacement(event):
                self._replace(keep, list(self._resolve_items(items)))
                self._apply_approvals(dict(event["value"].get("approvals", ())))
            case {"type": "CUSTOM", "name": "structured-output.start", "value": dict(value)}:
                self._structured_draft(value).is_structured = True
            case {"type": "CUSTOM", "name": "structured-output.complete", "value": dict(value)}:
                _complete_structured_output(self._structured_draft(value), value)
            case {"type": "CUSTOM", "name": "ui-resource", "value": dict(value)}:
                self._add_ui_resource(value)
            case _:
                pass

    def _draft(self, message_id: str | None, role: str = "assistant") -> _Draft:
        """Return the message with this ID, or for None the run's latest message. Create it if necessary."""
        if message_id is None:
            draft = self._run_drafts[-1] if self._run_drafts else None
        elif (draft := self._by_id.get(message_id)) is None and self._unnamed is not None and role == "assistant":
            draft = self._unnamed
            self._unnamed = None
            draft.message["id"] = message_id
            self._by_id[message_id] = draft
        if draft is None:
            draft = _Draft({"id": message_id or uuid4().hex, "role": role, "parts": []})
            self._drafts.append(draft)
            self._by_id[draft.message["id"]] = draft
            if message_id is None:
                self._unnamed = draft
        if draft.message["role"] == "assistant" and draft not in self._run_drafts:
            self._run_drafts.append(draft)
        self._changed_drafts.add(draft)
        return draft

    def _structured_draft(self, value: Chunk) -> _Draft:
        message_id = get_text(value, "messageId") or None
        if self._run_drafts and not any(draft.message["id"] == message_id for draft in self._run_drafts):
            return self._run_drafts[-1]
        return self._draft(message_id)

    def _add_ui_resource(self, value: Chunk) -> None:
        names = ("resource", "toolCallId", "toolName", "serverId", "meta")
        part = {"type": "ui-resource", **{name: value[name] for name in names if name in value}}
        if value.get("toolCallId") in self._calls:
            self._calls[value["toolCallId"]][0]["parts"].append(part)
        elif self._run_drafts:
            self._run_drafts[-1].message["parts"].append(part)

    def _apply_chunk(self, event: Chunk) -> None:
        """Expand AG-UI's shorthand for a start event and a delta."""
        kind = event["type"].removesuffix("_CHUNK")
        id_field, delta_suffix = ("toolCallId", "ARGS") if kind == "TOOL_CALL" else ("messageId", "CONTENT")
        if (part_id := event.get(id_field, self._open_chunk.get(kind))) is None:
            return
        if self._open_chunk.get(kind) != part_id:
            self._end_chunk()
            self._open_chunk[kind] = part_id
            self._dispatch({**event, "type": f"{kind}_START"})
        self._dispatch({**event, "type": f"{kind}_{delta_suffix}", id_field: part_id})

    def _end_chunk(self) -> None:
        self._dispatch({"type": "TOOL_CALL_END", "toolCallId": self._open_chunk.get("TOOL_CALL")})
        self._open_chunk.clear()

    def _apply_text(self, event: Chunk) -> None:
        if event["type"] == "TEXT_MESSAGE_END":
            if (ended := self._by_id.get(event["messageId"])) is not None:
                _merge_metadata(ended.message, event.get("metadata"))
            return
        draft = self._draft(
            event["messageId"], event["role"] if event.get("role") in ("user", "system") else "assistant"
        )
        _merge_metadata(draft.message, event.get("metadata"))
        if draft.text is None:
            # A snapshot can arrive between two deltas of a message.
            draft.text = _get_final_text(draft.message) if event["type"] == "TEXT_MESSAGE_CONTENT" else ""
        if draft.is_after_tool_call:
            draft.text = ""
            draft.is_after_tool_call = False
        if event["type"] == "TEXT_MESSAGE_START":
            if "name" in event:
                draft.message["name"] = event["name"]
        elif draft.is_structured:
            append_text(_structured_part(draft), "raw", get_text(event, "delta"))
        elif delta := event.get("delta"):
            draft.add_text(delta)

    def _start_call(self, event: Chunk) -> None:
        draft = self._draft(event.get("parentMessageId"))
        draft.is_after_tool_call = True
        if tanstack := _tanstack_metadata(event):
            _merge_metadata(draft.message, {"tanstack": tanstack})
        call_id = event["toolCallId"]
        if call_id not in self._calls or self._calls[call_id][0] is not draft.message:
            call = {"type": "tool-call", "id": call_id, "name": event.get("toolCallName"), "arguments": ""}
            call["state"] = "awaiting-input"
            _merge_metadata(call, event.get("metadata"))
            draft.message["parts"].append(call)
            self._index_call(draft, call)

    def _update_call(self, message: Message, call: Part, event: Chunk) -> None:
        if event["type"] == "TOOL_CALL_RESULT":
            _add_result(message, call, event, is_first=call["id"] not in self._answered_call_ids)
            self._answered_call_ids.add(call["id"])
        elif event["type"] == "TOOL_CALL_END":
            _end_call(call, event)
        elif call.get("state") in _OPEN_CALL_STATES:
            _merge_metadata(call, event.get("metadata"))
            if delta := event.get("delta"):
                append_text(call, "arguments", delta)
                call["state"] = "input-streaming"

    def _apply_reasoning(self, event: Chunk) -> None:
        if event["type"] == "REASONING_MESSAGE_START":
            if self._run_drafts or event.get("metadata") is not None:
                draft = self._draft(None)
                draft.thinking = None
                _merge_metadata(draft.message, event.get("metadata"))
        elif event["type"] == "REASONING_MESSAGE_CONTENT":
            append_text(self._thinking_part(str(event.get("messageId")), event), "content", event.get("delta") or "")
        elif signature := event.get("encryptedValue"):
            entity_id = str(event.get("entityId"))
            if event.get("subtype") != "tool-call":
                (self._thinking_by_id.get(entity_id) or self._thinking_part(entity_id, event))["signature"] = signature
            elif entity_id in self._calls:
                _merge_metadata(self._calls[entity_id][1], {"thoughtSignature": signature})

    def _thinking_part(self, reasoning_id: str, event: Chunk) -> Part:
        draft = self._draft(None)
        _merge_metadata(draft.message, event.get("metadata"))
        if draft.thinking is None:
            draft.thinking = self._thinking_by_id.get(reasoning_id)
        if draft.thinking is None:
            draft.thinking = {"type": "thinking", "content": ""}
            if reasoning_id.startswith(_REDACTED_ID_PREFIX):
                draft.thinking["redacted"] = True
            draft.message["parts"].append(draft.thinking)
        self._thinking_by_id[reasoning_id] = draft.thinking
        return draft.thinking

    def _end_run(self, event: Chunk) -> None:
        tanstack = dict(_tanstack_metadata(event))
        if is_error := event["type"] == "RUN_ERROR":
            self._draft(None)
            tanstack.setdefault("stopReason", "error")
        else:
            tanstack |= {key: event[key] for key in ("model", "responseId") if key in event}
        for draft in self._run_drafts:
            _merge_metadata(draft.message, {**get_object(event, "metadata"), "tanstack": tanstack})
            if draft.is_structured:
                error = get_text(event, "message") or "Stream ended without structured-output.complete"
                _structured_part(draft).update(status="error", errorMessage=error)
                draft.is_structured = False
        if "runId" in event:
            self._run_ids.discard(event["runId"])
        else:
            self._run_ids.clear()
        for interrupt in get_objects(get_object(event, "outcome"), "interrupts"):
            match interrupt:
                case {"id": key, "toolCallId": str(call), "metadata": {"kind": "approval"}} if call in self._calls:
                    self._calls[call][1].update(state="approval-requested", approval={"id": key, "needsApproval": True})
                case _:
                    pass
        if self._run_ids:
            return
        if not is_error and self._run_drafts:
            for part in (part for draft in self._run_drafts for part in draft.message["parts"]):
                if part.get("type") == "tool-call":
                    _end_call(part, {})
            last = self._run_drafts[-1]
            parts = last.message["parts"]
            if parts and all(part.get("type") == "text" and not part["content"].strip() for part in parts):
                index = next(index for index in reversed(range(len(self._drafts))) if self._drafts[index] is last)
                del self._drafts[index]
                self._unindex(last)
        self._run_drafts = []
        self._unnamed = None
        self._thinking_by_id = {}


def _find_calls(message: Message) -> list[Part]:
    if message["role"] == "user":  # A page can repeatedly move a question that has very many parts.
        return []
    return [part for part in message["parts"] if part.get("type") == "tool-call"]


def _find_result_ids(message: Message) -> list[str]:
    if message["role"] == "user":
        return []
    return [get_text(part, "toolCallId") for part in message["parts"] if part.get("type") == "tool-result"]


def _get_final_text(message: Message) -> str:
    """Return the text that the next delta of a message continues."""
    match message["parts"]:
        case [*_, {"type": "text", "content": str(text)}]:
            return text
        case _:
            return ""


def _iter_subagents(message: Chunk) -> Iterator[Part]:
    if message.get("role") == "user":
        return
    for part in message.get("parts", ()):
        if part.get("type") == "subagent" and isinstance(subagent := part.get("subagent"), dict):
            yield subagent
            for nested_message in get_objects(subagent, "messages"):
                yield from _iter_subagents(nested_message)


def _end_subagent(subagent: Part, event: Chunk) -> None:
    outcome = get_object(event, "outcome")
    if event["type"] == "SUBAGENT_ERROR":
        subagent.update(status="error", error={name: event[name] for name in ("message", "code") if name in event})
    elif outcome.get("type") == "suspended":
        subagent.update(status="suspended", interruptIds=outcome.get("interruptIds", []))
    else:
        subagent["status"] = "finished"


def _structured_part(draft: _Draft) -> Part:
    """Return the structured output of a message. Create it if necessary."""
    parts: list[Part] = draft.message["parts"]
    part = next((part for part in parts if part.get("type") == "structured-output"), None)
    if part is None:
        part = {"type": "structured-output", "status": "streaming", "raw": ""}
        parts.append(part)
    return part


def _complete_structured_output(draft: _Draft, value: Chunk) -> None:
    part = _structured_part(draft)
    data = value.get("object")
    raw = get_text(value, "raw") or part["raw"] or json.dumps(data, ensure_ascii=False, separators=(",", ":"))
    part.update(status="complete", data=data, partial=data, raw=raw)
    if "reasoning" in value:
        part["reasoning"] = value["reasoning"]
    draft.is_structured = False


def _tanstack_metadata(event: Chunk) -> Chunk:
    match event:
        case {"metadata": {"tanstack": dict(tanstack)}}:
            return tanstack
        case _:
            return {}


def _merge_metadata(target: dict[str, Any], incoming: object) -> None:
    if isinstance(incoming, dict):
        tanstack = {**_tanstack_metadata(target), **_tanstack_metadata({"metadata": incoming})}
        target["metadata"] = {**(target.get("metadata") or {}), **incoming}
        if "tanstack" in target["metadata"]:
            target["metadata"]["tanstack"] = tanstack


def _replace_tanstack_metadata(target: dict[str, Any], tanstack: Chunk) -> None:
    metadata = {key: value for key, value in target.pop("metadata").items() if key != "tanstack"}
    if tanstack:
        metadata["tanstack"] = tanstack
    if metadata:
        target["metadata"] = metadata


def _parse_json(text: str) -> Any:
    """Parse JSON as strictly as JavaScript does. Raise ``ValueError`` if a history could not contain the result."""

    def parse_float(digits: str) -> float | None:
        number = float(digits)
        return number if math.isfinite(number) else None  # JavaScript serializes infinity as null.

    def reject(constant: str) -> None:
        raise ValueError(f"{constant} is not a JSON value")

    with contextlib.suppress(RecursionError):
        value = parse_json(text, parse_constant=reject, parse_float=parse_float)
        if not exceeds_depth(value, MAX_EVENT_DEPTH):
            return value
    raise ValueError(f"the JSON text is nested more than {MAX_EVENT_DEPTH} levels deep")


def _end_call(call: Part, event: Chunk) -> None:
    if call.get("state") not in _OPEN_CALL_STATES:
        return
    fields = {**_tanstack_metadata(event), **event}
    if isinstance(fields.get("args"), str):
        call["arguments"] = fields["args"]
    call["state"] = "input-complete"
    with contextlib.suppress(ValueError):
        call["input"] = _parse_json(call["arguments"])
    if isinstance(final_input := fields.get("input"), dict | list) and final_input != call.get("input"):
        call["input"] = final_input
        call["arguments"] = json.dumps(final_input, ensure_ascii=False, separators=(",", ":"))


def _add_result(message: Message, call: Part, event: Chunk, *, is_first: bool = False) -> Part:
    """Record a ``TOOL_CALL_RESULT`` in its call, and add its part to the message.

    ``is_first`` states that the call has no earlier result, which saves the search for it.
    """
    fields = {**_tanstack_metadata(event), **event}
    output = content = event.get("content", "")
    if isinstance(content, str) and fields.get("toolResultKind") != "text":
        with contextlib.suppress(ValueError):
            output = _parse_json(content)
    outcome = fields.get("toolResultOutcome")
    state = "error" if fields.get("state") == "output-error" or outcome else "complete"
    call |= {"output": output, "state": state}
    metadata = get_object(event, "metadata")
    if result_metadata := {key: value for key, value in metadata.items() if key != "tanstack"}:
        call["resultMetadata"] = result_metadata
    content = output if is_content_parts(output) else _convert_content(content)
    result = {"type": "tool-result", "toolCallId": call["id"], "content": content, "state": state}
    if state == "error":
        error = output.get("error") if isinstance(output, dict) else output
        result["error"] = error if isinstance(error, str) else "Tool execution failed"
    result |= {key: value for key, value in (("outcome", outcome), ("metadata", metadata)) if value}
    parts = message["parts"]
    candidates = [] if is_first else parts
    index = next((index for index, part in enumerate(candidates) if _is_result_of(part, call["id"])), len(parts))
    parts[index : index + 1] = [result]
    return result


def _is_result_of(part: Chunk, call_id: object) -> bool:
    return part.get("type") == "tool-result" and part.get("toolCallId") == call_id


def is_content_parts(value: object) -> bool:
    """Return whether TanStack AI passes a tool's output to the provider as parts, instead of as JSON text."""
    return bool(value) and isinstance(value, list) and all(map(is_content_part, value))


def is_content_part(value: object) -> bool:
    """Return whether a value is a text part or a media part."""
    match value:
        case {"type": "text", "content": str()}:
            return True
        case {"type": part_type, "source": {"value": str()}}:
            return part_type in _MEDIA_PART_TYPES
        case _:
            return False


def _convert_content(content: Any) -> Any:
    """Rename the ``text`` field of AG-UI's content parts to TanStack's ``content``."""
    if not isinstance(content, list):
        return content
    return list(map(_convert_content_part, content))


def _convert_content_part(part: Any) -> Any:
    match part:
        case {"type": "text", "text": text, **fields}:
            return {"type": "text", "content": text, **fields}
        case _:
            return part


def _convert_snapshot(
    snapshot: Sequence[Chunk], previous: Mapping[str, _Draft], previous_calls: Mapping[str, tuple[Message, Part]]
) -> list[Message]:
    """Convert the messages of a ``MESSAGES_SNAPSHOT``. AG-UI has separate messages for reasoning and tool results."""
    messages: list[Message] = []
    calls: dict[object, tuple[Message, Part]] = {}
    for source in filter(_is_conversation_message, snapshot):
        if source.get("role") == "tool" and source.get("toolCallId") in calls:
            state = {"state": "output-error"} if source.get("error") else {}
            result = _add_result(*calls[source["toolCallId"]], {**source, **state})
            result |= {key: source[key] for key in ("id", "name", "error") if source.get(key)}
            if "metadata" not in result and source["toolCallId"] in previous_calls:
                _restore_result_metadata(result, previous_calls[source["toolCallId"]][0])
            continue
        message = _convert_message(source)
        if message["id"] in previous and "metadata" not in message:
            _merge_metadata(message, previous[message["id"]].message.get("metadata"))
        if message["id"] in previous and "parts" not in source:
            old_parts = previous[message["id"]].message["parts"]
            message["parts"] += [part for part in old_parts if part.get("type") == "subagent"]
        if message["role"] == "assistant" and messages and _is_only_thinking(messages[-1]):
            message["parts"][:0] = messages.pop()["parts"]
        messages.append(message)
        for part in message["parts"]:
            if part.get("type") == "tool-call":
                calls[part["id"]] = message, part
                if "output" not in part and "output" in (old := previous_calls.get(part["id"], ({}, {}))[1]):
                    part.update({key: old[key] for key in ("output", "state", "metadata") if key in old})
    return messages


def _restore_result_metadata(result: Part, previous: Message) -> None:
    """Copy the metadata that a result had before a snapshot, without an outcome that no longer applies."""
    for part in previous["parts"]:
        if _is_result_of(part, result["toolCallId"]) and "metadata" in part:
            result["metadata"] = deepcopy(part["metadata"])
            tanstack = dict(_tanstack_metadata(result))
            if result["state"] == "complete" and tanstack.pop("toolResultOutcome", None):
                _replace_tanstack_metadata(result, tanstack)


def _is_only_thinking(message: Message) -> bool:
    """Return whether a snapshot merges a message into an assistant message that follows it."""
    return {part.get("type") for part in message["parts"]} == {"thinking"}


def _convert_message(source: Chunk) -> Message:
    message = {"id": uuid4().hex}
    message |= {key: source[key] for key in ("id", "name", "metadata") if source.get(key) is not None}
    role = {"user": "user", "system": "system", "developer": "system"}.get(source.get("role", ""), "assistant")
    content = _convert_content(source.get("content"))
    parts: list[Part]
    if "parts" in source:
        parts = source["parts"]
    elif source.get("role") == "reasoning":
        signature = {"signature": source["encryptedValue"]} if source.get("encryptedValue") else {}
        parts = [{"type": "thinking", "content": content or "", **signature}] if content or signature else []
    else:
        if isinstance(content, list):
            parts = content
        elif content:
            parts = [{"type": "text", "content": content}]
        else:
            parts = []
        tanstack = dict(_tanstack_metadata(source))
        call_metadata = tanstack.pop("toolCallMetadata", None) or {}
        if call_metadata:
            _replace_tanstack_metadata(message, tanstack)
        for call in source.get("toolCalls") or ():
            parts.append({"type": "tool-call", "id": call["id"], "arguments": "", **call["function"]})
            parts[-1]["state"] = "input-streaming"
            _merge_metadata(parts[-1], call_metadata.get(call["id"]))
            _end_call(parts[-1], {})
    # Later events change the parts, and the source event may be applied again.
    return {**message, "role": role, "parts": deepcopy(parts)}
