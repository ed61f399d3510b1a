"""Conversion between the messages of Vercel's AI SDK and the chunks that build them, without I/O."""

import json
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

from durable_streams_client.ai.ai_sdk.interruptions import (
    INTERRUPTED_TOOL_TEXT,
    Message,
    Part,
    StepTracker,
    is_tool,
    is_unfinished_tool,
)
from durable_streams_client.ai.ai_sdk.progress import progress_key
from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import append_text
from durable_streams_client.ai.chats.throttled_log import ThrottledLog

TERMINAL_STATUSES = {"finish": "finished", "abort": "stopped", "error": "failed"}
"""The ``responseStatus`` of a message, for each type of chunk that ends a response."""
ABORT_CHUNK = {"type": "abort"}
MAX_REPLAY_DELTA_CHARACTERS = 32_768
"""The longest text in one chunk of a replay. Each chunk must fit into an append."""

_TOOL_STATES = {
    "tool-input-start": "input-streaming",
    "tool-input-available": "input-available",
    "tool-input-error": "output-error",
    "tool-approval-request": "approval-requested",
    "tool-output-available": "output-available",
    "tool-output-error": "output-error",
    "tool-output-denied": "output-denied",
}
_CALL_FIELDS = ("toolCallId", "title", "toolMetadata", "providerExecuted")
_RESULT_FIELDS = ("output", "errorText", "preliminary")
_APPROVAL_FIELDS = {
    "approvalId": "id",
    "approvalDescriptor": "descriptor",
    "reason": "requestReason",
    "inputSchemaInput": "inputSchemaInput",
    "isAutomatic": "isAutomatic",
    "signature": "signature",
}
"""The name in a part's ``approval`` of each field of an approval request."""
_REQUIRED_TEXT_FIELDS = {
    **dict.fromkeys(("start", "finish", "abort", "message-metadata", "start-step", "finish-step", "reset-step"), ()),
    **dict.fromkeys(("text-start", "text-end", "reasoning-start", "reasoning-end", "steering-message"), ("id",)),
    **dict.fromkeys(("text-delta", "reasoning-delta"), ("id", "delta")),
    **dict.fromkeys(("file", "reasoning-file"), ("url", "mediaType")),
    **dict.fromkeys(("tool-input-start", "tool-input-available"), ("toolCallId", "toolName")),
    **dict.fromkeys(("tool-output-available", "tool-output-denied"), ("toolCallId",)),
    "tool-input-delta": ("toolCallId", "inputTextDelta"),
    "tool-input-error": ("toolCallId", "toolName", "errorText"),
    "tool-output-error": ("toolCallId", "errorText"),
    "tool-approval-request": ("toolCallId", "approvalId"),
    "tool-approval-response": ("approvalId",),
    "source-url": ("sourceId", "url"),
    "source-document": ("sourceId", "mediaType", "title"),
    "custom": ("kind",),
    "error": ("errorText",),
}
"""The fields that must be strings, for each type of chunk other than ``data-*``."""

log = ThrottledLog(__name__)


def validate_chunk(chunk: Chunk) -> None:
    """Raise ``ValueError`` for a chunk of an unknown type, or without a required field. A page would fail at it."""
    kind = str(chunk.get("type"))
    names = () if kind.startswith("data-") else _REQUIRED_TEXT_FIELDS.get(kind)
    if names is None or not all(isinstance(chunk.get(name), str) for name in names):
        raise ValueError(f"generate must return UI message chunks, as ui_message_chunks does; got {chunk!r:.200}")


def pick(source: Chunk, *names: str) -> dict[str, Any]:
    """Return those of the named fields that exist."""
    return {name: source[name] for name in names if name in source}


def tool_name(part: Part) -> str:
    """Return the name of the tool that a part calls."""
    return str(part["toolName"] if part["type"] == "dynamic-tool" else part["type"].removeprefix("tool-"))


def start_chunk(message: Message) -> Chunk:
    """Return the chunk that tells a page the ID and the metadata of an assistant message."""
    return {"type": "start", "messageId": message["id"], "messageMetadata": message["metadata"]}


def error_chunk(text: str) -> Chunk:
    """Return the chunk that makes a page show an error."""
    return {"type": "error", "errorText": text}


def end_chunks(terminal: Chunk) -> list[Chunk]:
    """Return the last chunks of a response that ends with a ``finish``, ``abort`` or ``error`` chunk."""
    status = {"type": "message-metadata", "messageMetadata": {"responseStatus": TERMINAL_STATUSES[terminal["type"]]}}
    if terminal["type"] == "finish":
        return [status, terminal]
    # If the last step had tool results, `sendAutomaticallyWhen` would restart the response, so an empty step follows.
    # A page publishes that step only with its next update, which the repeated status causes.
    return [status, {"type": "start-step"}, status, terminal]


class UIMessageBuilder:
    """A builder that applies a response's chunks to an assistant message, with the same result as the AI SDK.

    It ignores a chunk that is unknown or malformed, so that one bad response cannot make a chat unreadable. Unlike the
    AI SDK, it continues after a chunk that refers to a missing part: a text or reasoning delta starts that part, and
    any other chunk is skipped.
    """

    def __init__(self, message: Message) -> None:
        self.initial = message
        self.message = deepcopy(message)
        self.has_progress = False
        self.terminal: Chunk | None = None
        """The chunk that has ended the response."""
        self._parts: list[Part] = self.message["parts"]
        self._step = StepTracker()
        self._open_texts: dict[tuple[str, str], Part] = {}
        """The text and reasoning parts that have not ended, by type and ID."""
        self._streamed_call_ids: set[str] = set()
        self._step_start = 0
        """The index of the first part of the current step."""
        self._indexes: dict[tuple[str, str], list[int]] = {}
        """The indexes of the parts that have each key of ``_part_key``, in ascending order."""
        self._approvals: dict[str, list[int]] = {}
        """The indexes of the calls that have had each approval ID. A reset step can leave obsolete ones."""
        for index in range(len(self._parts)):
            self._index_part(index)

    def feed(self, chunks: list[Chunk], *, is_last: bool) -> list[Chunk]:
        """Apply stored chunks, and return the chunks that bring a page to the same state.

        Neither a stop request nor a lease knows which parts are open when it ends a response. The chunks that end those
        parts are therefore inserted here.
        """
        applied: list[Chunk] = []
        for stored in chunks:
            for chunk in (*self._prerequisites(stored), stored):
                try:
                    self._apply(chunk)
                except LookupError, TypeError:
                    log.warning("skipping a malformed %.80r chunk of message %r", chunk.get("type"), self.message["id"])
                    continue
                applied.append(chunk)
                self._step.observe(chunk)
                if progress_key(chunk) is not None:
                    self.has_progress = True
        if is_last and self.terminal is None:
            applied += self.feed(end_chunks(ABORT_CHUNK), is_last=False)
        return applied

    def _prerequisites(self, chunk: Chunk) -> Iterator[Chunk]:
        """Yield the chunks to insert before a stored one."""
        if chunk.get("messageMetadata") in ({"responseStatus": "stopped"}, {"responseStatus": "failed"}):
            yield from self._end_open_parts()
        elif chunk.get("type") in ("text-delta", "reasoning-delta") and isinstance(chunk.get("id"), str):
            kind = chunk["type"].removesuffix("-delta")
            if (kind, chunk["id"]) not in self._open_texts:
                yield {"type": f"{kind}-start", "id": chunk["id"]}

    def _end_open_parts(self) -> Iterator[Chunk]:
        for kind, part_id in self._open_texts:
            yield {"type": f"{kind}-end", "id": part_id}
        yield from self._step.markers()
        for part in filter(is_tool, self._parts[self._step_start :]):
            if part["state"] == "input-streaming":  # Discard the partial input that the page has parsed.
                yield {"type": "tool-input-start", **_call_fields(part)}
        for part in filter(is_unfinished_tool, self._parts):
            yield {"type": "tool-output-error", "toolCallId": part["toolCallId"], "errorText": INTERRUPTED_TOOL_TEXT}

    def _apply(self, chunk: Chunk) -> None:
        kind = str(chunk["type"])
        if kind.startswith(("text-", "reasoning-")) and kind != "reasoning-file":
            self._apply_text(chunk)
        elif kind in _TOOL_STATES:
            self._apply_tool(chunk)
        elif kind == "tool-input-delta" and chunk["toolCallId"] not in self._streamed_call_ids:
            raise KeyError(chunk["toolCallId"])
        elif kind == "tool-approval-response":
            part = self._find_approval(chunk["approvalId"])
            part["approval"].update(pick(chunk, "approved", "reason"))
            part.update(pick(chunk, "providerExecuted"), state="approval-responded")
        elif kind.startswith("data-"):
            self._apply_data(chunk)
        elif kind in ("file", "reasoning-file", "source-url", "source-document", "custom", "steering-message"):
            self._add_part(dict(chunk))
        elif kind == "start-step":
            self._add_part({"type": "step-start"})
        elif kind == "reset-step":
            self._reset_step()
        elif kind in TERMINAL_STATUSES:
            self.terminal = chunk
        if isinstance(metadata := chunk.get("messageMetadata"), dict):
            self.message["metadata"] = _merge(self.message["metadata"], metadata)

    def _apply_text(self, chunk: Chunk) -> None:
        kind, _, phase = chunk["type"].partition("-")
        key = kind, chunk["id"]
        if phase == "start":
            part_id = pick(chunk, "id") if kind == "reasoning" else {}
            self._open_texts[key] = {"type": kind, **part_id, "text": "", "state": "streaming"}
            self._add_part(self._open_texts[key])
        part = self._open_texts[key]
        part.update(pick(chunk, "providerMetadata", "citations"))
        if phase == "delta" and isinstance(chunk["delta"], str):
            append_text(part, "text", chunk["delta"])
        elif phase == "end":
            self._open_texts.pop(key)["state"] = "done"

    def _apply_tool(self, chunk: Chunk) -> None:
        state = _TOOL_STATES[chunk["type"]]
        is_input = chunk["type"].startswith("tool-input-")
        call_id = chunk["toolCallId"]
        index = self._indexes.get(("tool", repr(call_id)), [-1])[-1]
        # Some providers reuse a call ID in a later step.
        if is_input and index < self._step_start:
            name = chunk["toolName"]
            call = {"type": "dynamic-tool", "toolName": name} if chunk.get("dynamic") else {"type": f"tool-{name}"}
            index = len(self._parts)
            self._add_part(call | pick(chunk, "input", "toolCallId"))
        if index < 0:
            raise KeyError(call_id)
        part = self._parts[index]
        if state == "input-streaming":
            self._streamed_call_ids.add(call_id)
        for field in _RESULT_FIELDS:
            part.pop(field, None)
        part.update(pick(chunk, "input", *_CALL_FIELDS, *_RESULT_FIELDS), state=state)
        if "providerMetadata" in chunk:
            field = "resultProviderMetadata" if state.startswith("output-") else "callProviderMetadata"
            part[field] = chunk["providerMetadata"]
        if state == "approval-requested":
            part["approval"] = {name: chunk[field] for field, name in _APPROVAL_FIELDS.items() if field in chunk}
            self._index_approval(index)

    def _apply_data(self, chunk: Chunk) -> None:
        if chunk.get("transient"):
            return
        part = dict(chunk)
        key = _part_key(part)
        if key in self._indexes:
            self._parts[self._indexes[key][0]]["data"] = chunk["data"]
        else:
            self._add_part(part)

    def _add_part(self, part: Part) -> None:
        self._parts.append(part)
        self._index_part(len(self._parts) - 1)

    def _index_part(self, index: int) -> None:
        part = self._parts[index]
        if part["type"] == "step-start":
            self._step_start = index + 1
        if key := _part_key(part):
            self._indexes.setdefault(key, []).append(index)
        self._index_approval(index)

    def _index_approval(self, index: int) -> None:
        if (approval_id := _approval_id(self._parts[index])) is not None:
            self._approvals.setdefault(approval_id, []).append(index)

    def _find_approval(self, approval_id: str) -> Part:
        """Return the last call that has an approval. Raise ``KeyError`` if there is none."""
        for index in sorted(self._approvals[approval_id], reverse=True):
            if index < len(self._parts) and _approval_id(self._parts[index]) == approval_id:
                return self._parts[index]
        raise KeyError(approval_id)

    def _reset_step(self) -> None:
        while len(self._parts) > self._step_start:
            if key := _part_key(self._parts.pop()):
                self._indexes[key].pop()
                if not self._indexes[key]:
                    del self._indexes[key]
        self._open_texts.clear()
        self._streamed_call_ids.clear()


def _part_key(part: Part) -> tuple[str, str] | None:
    """Return the key by which chunks refer to a tool call or a data part. A malformed ID can be any JSON value."""
    if is_tool(part):
        return "tool", repr(part.get("toolCallId"))
    if str(part["type"]).startswith("data-") and part.get("id") is not None:
        return part["type"], repr(part["id"])
    return None


def _approval_id(part: Part) -> str | None:
    match part:
        case {"approval": {"id": str(approval_id)}} if is_tool(part):
            return approval_id
        case _:
            return None


def replay_chunks(message: Message, sdk_version: int) -> Iterator[Chunk]:
    """Yield the chunks that rebuild an assistant message. On a page, it replaces the message that has the same ID."""
    yield start_chunk(message)
    for index, part in enumerate(message["parts"]):
        kind = part["type"]
        if kind in ("text", "reasoning"):
            part_id = part.get("id", f"replay-{index}")
            yield {"type": f"{kind}-start", "id": part_id, **pick(part, "providerMetadata")}
            for delta in _split(part["text"]):
                yield {"type": f"{kind}-delta", "id": part_id, "delta": delta}
            if part.get("state") != "streaming":
                yield {"type": f"{kind}-end", "id": part_id, **pick(part, "citations")}
        elif is_tool(part):
            yield from _replay_tool(part, sdk_version)
        else:
            yield {"type": "start-step"} if kind == "step-start" else part
    yield {"type": "message-metadata", "messageMetadata": {}}  # Make the page publish an empty last step.


def _replay_tool(part: Part, sdk_version: int) -> Iterator[Chunk]:
    state = part["state"]
    call_id = pick(part, "toolCallId")
    if state in ("input-available", "approval-requested"):
        yield {"type": "tool-input-available", **_call_fields(part), "input": part.get("input")}
    else:  # `tool-input-available` would make the page execute the tool again.
        yield {"type": "tool-input-start", **_call_fields(part)}
        if "input" in part:
            for delta in _split(json.dumps(part["input"])):
                yield {"type": "tool-input-delta", **call_id, "inputTextDelta": delta}
    if approval := part.get("approval"):
        fields = {field: approval[name] for field, name in _APPROVAL_FIELDS.items() if name in approval}
        yield {"type": "tool-approval-request", **call_id, **fields}
        if "approved" in approval and sdk_version >= 7:  # Version 6 rejects this chunk.
            answer = pick(approval, "approved", "reason")
            yield {"type": "tool-approval-response", "approvalId": approval["id"], **answer}
    if state.startswith("output-"):
        metadata = {"providerMetadata": part["resultProviderMetadata"]} if "resultProviderMetadata" in part else {}
        yield {"type": f"tool-{state}", **call_id, **pick(part, *_RESULT_FIELDS), **metadata}


def _split(text: str) -> Iterator[str]:
    for start in range(0, len(text), MAX_REPLAY_DELTA_CHARACTERS):
        yield text[start : start + MAX_REPLAY_DELTA_CHARACTERS]


def _call_fields(part: Part) -> Chunk:
    fields = {**pick(part, *_CALL_FIELDS), "toolName": tool_name(part)}
    if part["type"] == "dynamic-tool":
        fields["dynamic"] = True
    if "callProviderMetadata" in part:
        fields["providerMetadata"] = part["callProviderMetadata"]
    return fields


def _merge(old: Any, new: Any) -> Any:
    """Merge JSON objects recursively. Any other new value replaces the old one."""
    if isinstance(old, dict) and isinstance(new, dict):
        return old | {name: _merge(old.get(name), value) for name, value in new.items()}
    return new
