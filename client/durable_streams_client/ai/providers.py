"""Conversion of OpenAI and Anthropic streaming events to the chunks of frontend protocols.

The supported sources are OpenAI's ``chat.completions.create(stream=True)`` and ``responses.create(stream=True)``, and
Anthropic's ``messages.create(stream=True)`` and ``messages.stream(...)``. Text, reasoning and tool calls are converted.
All other events are dropped.
"""

import json
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from typing import Any, Literal, NamedTuple
from uuid import uuid4

from durable_streams_client.ai.chunks import Chunk
from durable_streams_client.errors import ModelError

BlockKind = Literal["text", "reasoning", "tool"]

_FINISH_REASONS: Mapping[str, str] = {
    "stop": "stop",
    "end_turn": "stop",
    "stop_sequence": "stop",
    "completed": "stop",
    "length": "length",
    "max_tokens": "length",
    "incomplete": "length",
    "tool_calls": "tool-calls",
    "function_call": "tool-calls",
    "tool_use": "tool-calls",
    "content_filter": "content-filter",
    "refusal": "content-filter",
}


class _Delta(NamedTuple):
    """A fragment of a content block. A change of ``block`` starts a new block."""

    kind: BlockKind
    block: str
    text: str
    tool: str = ""
    """The name of the tool, for a tool call."""


class _BlockEvent(NamedTuple):
    """The start of a content block (``text`` is None), a fragment of its text, or its end with the full text."""

    kind: BlockKind
    block_id: str
    text: str | None
    tool: str
    is_end: bool = False


class _EventParser:
    """A stateful parser for the provider events of one response."""

    def __init__(self) -> None:
        self._tool_calls: dict[object, tuple[str, str]] = {}
        """The ID and tool name of each tool call, keyed by the index or item ID that later events refer to."""
        self.finish_reason = "other"

    def parse(self, event: Any) -> Iterator[_Delta]:
        """Yield the deltas of one provider event."""
        if hasattr(event, "choices"):
            for choice in event.choices[:1]:
                self.finish_reason = _FINISH_REASONS.get(choice.finish_reason, self.finish_reason)
                yield from self._parse_completion(choice.delta)
            return
        event_type = getattr(event, "type", "")
        if event_type.startswith("response."):
            yield from self._parse_response(event_type, event)
        elif event_type == "error":
            raise ModelError(str(getattr(event, "message", None) or getattr(event, "error", event)))
        else:
            yield from self._parse_message(event_type, event)

    def _parse_completion(self, delta: Any) -> Iterator[_Delta]:
        """Parse a delta of OpenAI's Chat Completions API or a compatible API."""
        if reasoning := getattr(delta, "reasoning_content", None):
            yield _Delta("reasoning", "reasoning", reasoning)
        if delta.content:
            yield _Delta("text", "text", delta.content)
        for call in delta.tool_calls or ():
            existing = self._tool_calls.get(call.index)
            # Some servers repeat the call ID in each delta, and others send a different one each time. Only the first
            # delta of a call has the tool name.
            if existing is None or (call.function.name and call.id not in (None, "", existing[0])):
                self._tool_calls[call.index] = call.id or f"call-{call.index}", call.function.name or ""
            call_id, tool = self._tool_calls[call.index]
            yield _Delta("tool", call_id, call.function.arguments or "", tool)

    def _parse_response(self, event_type: str, event: Any) -> Iterator[_Delta]:
        """Parse an event of OpenAI's Responses API."""
        match event_type:
            case "response.output_text.delta" | "response.refusal.delta":
                yield _Delta("text", event.item_id, event.delta)
            case "response.reasoning_summary_text.delta" | "response.reasoning_text.delta":
                yield _Delta("reasoning", event.item_id, event.delta)
            case "response.output_item.added" if event.item.type == "function_call":
                self._tool_calls[event.item.id] = event.item.call_id, event.item.name
                yield _Delta("tool", event.item.call_id, "", event.item.name)
            case "response.function_call_arguments.delta":
                call_id, tool = self._tool_calls[event.item_id]
                yield _Delta("tool", call_id, event.delta, tool)
            case "response.completed" | "response.incomplete":
                self.finish_reason = "tool-calls" if self._tool_calls else _FINISH_REASONS[event.response.status]
            case "response.failed":
                raise ModelError(str(event.response.error))
            case _:
                pass

    def _parse_message(self, event_type: str, event: Any) -> Iterator[_Delta]:
        """Parse an event of Anthropic's Messages API."""
        match event_type:
            case "content_block_start" if event.content_block.type in ("tool_use", "server_tool_use"):
                block = event.content_block
                self._tool_calls[event.index] = block.id, block.name
                yield _Delta("tool", block.id, "", block.name)
            case "content_block_delta":
                match event.delta.type:
                    case "text_delta":
                        yield _Delta("text", f"text-{event.index}", event.delta.text)
                    case "thinking_delta":
                        yield _Delta("reasoning", f"reasoning-{event.index}", event.delta.thinking)
                    case "input_json_delta":
                        call_id, tool = self._tool_calls[event.index]
                        yield _Delta("tool", call_id, event.delta.partial_json, tool)
                    case _:
                        pass
            case "message_delta":
                self.finish_reason = _FINISH_REASONS.get(event.delta.stop_reason, self.finish_reason)
            case _:
                pass


async def _iter_block_events(source: AsyncIterable[Any], parser: _EventParser) -> AsyncIterator[_BlockEvent]:
    """Group deltas into consecutive blocks, and yield the start, fragments and end of each block."""
    last: _Delta | None = None
    text = ""
    async for event in source:
        for delta in parser.parse(event):
            if last is None or delta.block != last.block:
                if last is not None:
                    yield _BlockEvent(last.kind, last.block, text, last.tool, is_end=True)
                yield _BlockEvent(delta.kind, delta.block, None, delta.tool)
                text = ""
            if delta.text:
                yield _BlockEvent(delta.kind, delta.block, delta.text, delta.tool)
            last, text = delta, text + delta.text
    if last is not None:
        yield _BlockEvent(last.kind, last.block, text, last.tool, is_end=True)


async def ui_message_chunks(source: AsyncIterable[Any], message_id: str | None = None) -> AsyncIterator[Chunk]:
    """Convert provider events to the UI message chunks of Vercel's AI SDK, for ``UIMessageStreams``.

    Args:
        source: A streaming response of the OpenAI or Anthropic client.
        message_id: The ID of the assistant message. Defaults to a random ID.

    Yields:
        The chunks of one message, from ``start`` to ``finish``.

    Raises:
        ModelError: The provider reported an error in its response stream.
    """
    parser = _EventParser()
    yield {"type": "start", "messageId": message_id or uuid4().hex}
    yield {"type": "start-step"}
    async for block in _iter_block_events(source, parser):
        if block.kind == "tool":
            yield _tool_input_chunk(block)
        elif block.text is None:
            yield {"type": f"{block.kind}-start", "id": block.block_id}
        elif block.is_end:
            yield {"type": f"{block.kind}-end", "id": block.block_id}
        else:
            yield {"type": f"{block.kind}-delta", "id": block.block_id, "delta": block.text}
    yield {"type": "finish-step"}
    yield {"type": "finish", "finishReason": parser.finish_reason}


def _tool_input_chunk(block: _BlockEvent) -> Chunk:
    call = {"toolCallId": block.block_id, "toolName": block.tool}
    if block.text is None:
        return {"type": "tool-input-start", **call}
    if not block.is_end:
        return {"type": "tool-input-delta", "toolCallId": block.block_id, "inputTextDelta": block.text}
    try:
        return {"type": "tool-input-available", **call, "input": json.loads(block.text or "{}")}
    except ValueError as error:
        return {"type": "tool-input-error", **call, "input": block.text, "errorText": f"invalid JSON input: {error}"}


async def ag_ui_events(source: AsyncIterable[Any], thread_id: str, run_id: str | None = None) -> AsyncIterator[Chunk]:
    """Convert provider events to the AG-UI events that TanStack AI uses, for ``ChatSessions``.

    Args:
        source: A streaming response of the OpenAI or Anthropic client.
        thread_id: The AG-UI thread ID, usually the chat ID.
        run_id: The AG-UI run ID. Defaults to a random ID.

    Yields:
        The events of one run, from ``RUN_STARTED`` to ``RUN_FINISHED``.

    Raises:
        ModelError: The provider reported an error in its response stream.
    """
    run = {"threadId": thread_id, "runId": run_id or uuid4().hex}
    id_prefix = uuid4().hex
    parser = _EventParser()
    yield {"type": "RUN_STARTED", **run}
    async for block in _iter_block_events(source, parser):
        message_fields = {"messageId": f"{id_prefix}-{block.block_id}"}
        match block.kind, block.text, block.is_end:
            case "tool", None, _:
                yield {"type": "TOOL_CALL_START", "toolCallId": block.block_id, "toolCallName": block.tool}
            case "tool", _, True:
                yield {"type": "TOOL_CALL_END", "toolCallId": block.block_id}
            case "tool", _, _:
                yield {"type": "TOOL_CALL_ARGS", "toolCallId": block.block_id, "delta": block.text}
            case "text", None, _:
                yield {"type": "TEXT_MESSAGE_START", **message_fields, "role": "assistant"}
            case "text", _, True:
                yield {"type": "TEXT_MESSAGE_END", **message_fields}
            case "text", _, _:
                yield {"type": "TEXT_MESSAGE_CONTENT", **message_fields, "delta": block.text}
            case _, None, _:
                yield {"type": "REASONING_START", **message_fields}
                yield {"type": "REASONING_MESSAGE_START", **message_fields, "role": "reasoning"}
            case _, _, True:
                yield {"type": "REASONING_MESSAGE_END", **message_fields}
                yield {"type": "REASONING_END", **message_fields}
            case _:
                yield {"type": "REASONING_MESSAGE_CONTENT", **message_fields, "delta": block.text}
    yield {"type": "RUN_FINISHED", **run, "finishReason": parser.finish_reason.replace("-", "_")}
