"""Conversion of AG-UI events to the messages of TanStack AI. Performs no I/O.

``MessageBuilder`` mirrors the ``StreamProcessor`` of TanStack AI 1.x, and tests/interop/test_ai_frontends.py compares
the two. Events that it does not mirror are left to the library: see ``needs_library``.
"""

import contextlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.ag_ui import MESSAGES_REPLACED
from durable_streams_client.ai.chunks import Chunk
from durable_streams_client.ai.providers.fields import get_object, get_objects

Message = dict[str, Any]
Part = dict[str, Any]
LIBRARY_PART_TYPES = ("structured-output", "ui-resource", "subagent")
"""The parts that only TanStack AI builds."""
_LIBRARY_TYPES = ("ACTIVITY_", "SUBAGENT_")
_LIBRARY_CUSTOM_EVENTS = ("structured-output.start", "structured-output.complete", "ui-resource", "approval-requested")
_MEDIA_PART_TYPES = ("image", "audio", "video", "document")
_REDACTED_ID_PREFIX = "redacted_thinking-"
_OPEN_CALL_STATES = ("awaiting-input", "input-streaming")


def needs_library(event: Chunk) -> bool:
    """Return whether only TanStack AI itself can apply an event, so that a snapshot must end before it."""
    match event:
        case {"type": "CUSTOM", "name": name}:
            return name in _LIBRARY_CUSTOM_EVENTS
        case {"type": "MESSAGES_SNAPSHOT", "messages": list(messages)}:
            return any(message.get("role") == "activity" or "subagentRunId" in message for message in messages)
        case _:
            return str(event.get("type")).startswith(_LIBRARY_TYPES)


@dataclass
class _Draft:
    """A message, and the state for adding deltas to it."""

    message: Message
    text: str = ""
    """The text since the last tool call."""
    is_after_tool_call: bool = False
    thinking: Part | None = None


class MessageBuilder:
    """The messages of a chat, built from its events."""

    def __init__(self) -> None:
        self._open_chunk: dict[str, str] = {}
        """The kind and ID of the part that ``_CHUNK`` events are adding to, if any. Any other event ends it."""
        self._run_count = 0
        self.known_ids: set[str] = set()
        """The IDs of all messages, including those that have been removed."""
        self._load([])

    def _load(self, messages: Iterable[Message]) -> None:
        self._drafts: list[_Draft] = [_Draft(message) for message in messages]
        self._by_id = {draft.message["id"]: draft for draft in self._drafts}
        self.known_ids.update(self._by_id)
        self._calls: dict[str, tuple[Message, Part]] = {
            part["id"]: (draft.message, part)
            for draft in self._drafts
            for part in draft.message["parts"]
            if part.get("type") == "tool-call"
        }
        self._thinking_by_id: dict[str, Part] = {}
        self._run_drafts: list[_Draft] = []
        """The assistant messages of the current run."""
        self._unnamed: _Draft | None = None
        """A message that was created for reasoning or a tool call. It takes the next message ID."""

    @property
    def messages(self) -> list[Message]:
        """The messages, in the ``UIMessage`` format."""
        return [draft.message for draft in self._drafts]

    def apply(self, event: Chunk) -> None:
        """Apply an event. Like the library, ignore one that is unknown or lacks a required field."""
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
                    _update_call(*self._calls[call_id], event)
            case {"type": "REASONING_MESSAGE_START" | "REASONING_MESSAGE_CONTENT" | "REASONING_ENCRYPTED_VALUE"}:
                self._apply_reasoning(event)
            case {"type": "RUN_STARTED"}:
                self._run_count += 1
            case {"type": "RUN_FINISHED" | "RUN_ERROR"}:
                self._end_run(event)
            case {"type": "MESSAGES_SNAPSHOT", "messages": list(messages)}:
                self._load(_convert_snapshot(messages, self._by_id, self._calls))
            case {"type": "CUSTOM", "name": name, "value": {"keep": keep, "add": added}} if name == MESSAGES_REPLACED:
                self._load([*self.messages[:keep], *map(_convert_message, added)])
            case _:
                pass

    def _draft(self, message_id: str | None, role: str = "assistant") -> _Draft:
        """Return the message with this ID, or for None the run's latest message. Create it if necessary."""
        if message_id is None:
            draft = self._run_drafts[-1] if self._run_drafts else None
        elif (draft := self._by_id.get(message_id)) is None and self._unnamed is not None and role == "assistant":
            draft, self._unnamed = self._unnamed, None
            draft.message["id"], self._by_id[message_id] = message_id, draft
        if draft is None:
            draft = _Draft({"id": message_id or uuid4().hex, "role": role, "parts": []})
            self._drafts.append(draft)
            self.known_ids.add(draft.message["id"])
            self._by_id[draft.message["id"]] = draft
            if message_id is None:
                self._unnamed = draft
        if draft.message["role"] == "assistant" and not any(other is draft for other in self._run_drafts):
            self._run_drafts.append(draft)
        return draft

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
        if draft.is_after_tool_call:
            draft.text, draft.is_after_tool_call = "", False
        if event["type"] == "TEXT_MESSAGE_START":
            if "name" in event:
                draft.message["name"] = event["name"]
        elif delta := event.get("delta"):
            draft.text += delta
            parts = draft.message["parts"]
            if parts and parts[-1].get("type") == "text":
                parts.pop()
            parts.append({"type": "text", "content": draft.text})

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
            self._calls[call_id] = draft.message, call

    def _apply_reasoning(self, event: Chunk) -> None:
        if event["type"] == "REASONING_MESSAGE_START":
            if self._run_drafts or event.get("metadata") is not None:
                draft = self._draft(None)
                draft.thinking = None
                _merge_metadata(draft.message, event.get("metadata"))
        elif event["type"] == "REASONING_MESSAGE_CONTENT":
            self._thinking_part(str(event.get("messageId")), event)["content"] += event.get("delta") or ""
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
            _merge_metadata(draft.message, {**(event.get("metadata") or {}), "tanstack": tanstack})
        self._run_count = max(0, self._run_count - 1)
        for interrupt in get_objects(get_object(event, "outcome"), "interrupts"):
            match interrupt:
                case {"id": key, "toolCallId": str(call), "metadata": {"kind": "approval"}} if call in self._calls:
                    self._calls[call][1].update(state="approval-requested", approval={"id": key, "needsApproval": True})
                case _:
                    pass
        if self._run_count:
            return
        if not is_error and self._run_drafts:
            for part in (part for draft in self._run_drafts for part in draft.message["parts"]):
                if part.get("type") == "tool-call":
                    _end_call(part, {})
            last = self._run_drafts[-1]
            parts = last.message["parts"]
            if parts and all(part.get("type") == "text" and not part["content"].strip() for part in parts):
                self._drafts = [draft for draft in self._drafts if draft is not last]
                del self._by_id[last.message["id"]]
        self._run_drafts, self._unnamed, self._thinking_by_id = [], None, {}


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


def _parse_json(text: str) -> Any:
    """Parse JSON as strictly as JavaScript does."""

    def reject(constant: str) -> None:
        raise ValueError(f"{constant} is not a JSON value")

    return json.loads(text, parse_constant=reject)


def _update_call(message: Message, call: Part, event: Chunk) -> None:
    if event["type"] == "TOOL_CALL_RESULT":
        _add_result(message, call, event)
    elif event["type"] == "TOOL_CALL_END":
        _end_call(call, event)
    elif call.get("state") in _OPEN_CALL_STATES:
        _merge_metadata(call, event.get("metadata"))
        if delta := event.get("delta"):
            call["arguments"] += delta
            call["state"] = "input-streaming"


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


def _add_result(message: Message, call: Part, event: Chunk) -> Part:
    """Record a ``TOOL_CALL_RESULT`` in its call, and add its part to the message."""
    fields = {**_tanstack_metadata(event), **event}
    output = content = event.get("content", "")
    if isinstance(content, str) and fields.get("toolResultKind") != "text":
        with contextlib.suppress(ValueError):
            output = _parse_json(content)
    outcome = fields.get("toolResultOutcome")
    state = "error" if fields.get("state") == "output-error" or outcome else "complete"
    call |= {"output": output, "state": state}
    metadata = event.get("metadata") or {}
    if result_metadata := {key: value for key, value in metadata.items() if key != "tanstack"}:
        call["resultMetadata"] = result_metadata
    content = output if _is_content_parts(output) else _convert_content(content)
    result = {"type": "tool-result", "toolCallId": call["id"], "content": content, "state": state}
    if state == "error":
        error = output.get("error") if isinstance(output, dict) else output
        result["error"] = error if isinstance(error, str) else "Tool execution failed"
    result |= {key: value for key, value in (("outcome", outcome), ("metadata", metadata)) if value}
    parts = message["parts"]
    index = next((index for index, part in enumerate(parts) if _is_result_of(part, call["id"])), len(parts))
    parts[index : index + 1] = [result]
    return result


def _is_result_of(part: Chunk, call_id: object) -> bool:
    return part.get("type") == "tool-result" and part.get("toolCallId") == call_id


def _is_content_parts(value: object) -> bool:
    return bool(value) and isinstance(value, list) and all(map(_is_content_part, value))


def _is_content_part(value: object) -> bool:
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
    return [{"content" if key == "text" else key: value for key, value in part.items()} for part in content]


def _convert_snapshot(
    snapshot: Sequence[Chunk], previous: Mapping[str, _Draft], previous_calls: Mapping[str, tuple[Message, Part]]
) -> list[Message]:
    """Convert the messages of a ``MESSAGES_SNAPSHOT``. AG-UI has separate messages for reasoning and tool results."""
    messages: list[Message] = []
    calls: dict[object, tuple[Message, Part]] = {}
    for source in snapshot:
        if source.get("role") == "tool" and source.get("toolCallId") in calls:
            state = {"state": "output-error"} if source.get("error") else {}
            result = _add_result(*calls[source["toolCallId"]], {**source, **state})
            result |= {key: source[key] for key in ("id", "name", "error") if source.get(key)}
            continue
        message = _convert_message(source)
        if message["id"] in previous and "metadata" not in message:
            _merge_metadata(message, previous[message["id"]].message.get("metadata"))
        if message["role"] == "assistant" and messages and _is_only_thinking(messages[-1]):
            message["parts"][:0] = messages.pop()["parts"]
        messages.append(message)
        for part in message["parts"]:
            if part.get("type") == "tool-call":
                calls[part["id"]] = message, part
                if "output" not in part and "output" in (old := previous_calls.get(part["id"], ({}, {}))[1]):
                    part.update({key: old[key] for key in ("output", "state", "metadata") if key in old})
    return messages


def _is_only_thinking(message: Message) -> bool:
    return {part.get("type") for part in message["parts"]} == {"thinking"}


def _convert_message(source: Chunk) -> Message:
    message = {"id": uuid4().hex}
    message |= {key: source[key] for key in ("id", "name", "metadata") if source.get(key) is not None}
    role = {"user": "user", "system": "system", "developer": "system"}.get(source.get("role", ""), "assistant")
    content = _convert_content(source.get("content"))
    parts: list[Part]
    if "parts" in source:
        parts = [dict(part) for part in source["parts"]]
    elif source.get("role") == "reasoning":
        signature = {"signature": source["encryptedValue"]} if source.get("encryptedValue") else {}
        parts = [{"type": "thinking", "content": content or "", **signature}] if content or signature else []
    else:
        parts = content if isinstance(content, list) else [{"type": "text", "content": content}] if content else []
        for call in source.get("toolCalls") or ():
            parts.append({"type": "tool-call", "id": call["id"], "arguments": "", **call["function"]})
            parts[-1]["state"] = "input-streaming"
            _end_call(parts[-1], {})
    return {**message, "role": role, "parts": parts}
