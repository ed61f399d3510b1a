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

Kind = Literal["text", "reasoning", "tool"]

_REASONS: Mapping[str, str] = {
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


class _Piece(NamedTuple):
    """A fragment of a content block. A change of ``block`` starts a new block."""

    kind: Kind
    block: str
    text: str
    tool: str = ""
    """The name of the tool, for a tool call."""


class _Block(NamedTuple):
    """The start of a content block (``text`` is None), a fragment of its text, or its end with the full text."""

    kind: Kind
    name: str
    text: str | None
    tool: str
    is_over: bool = False


class _Events:
    """A stateful parser for the provider events of one response."""

    def __init__(self) -> None:
        self._tools: dict[object, tuple[str, str]] = {}
        """The ID and tool name of each tool call, keyed by the index or item ID that later events refer to."""
        self.reason = "other"

    def read(self, event: Any) -> Iterator[_Piece]:
        """Yield the deltas of one provider event."""
        if hasattr(event, "choices"):
            for choice in event.choices[:1]:
                self.reason = _REASONS.get(choice.finish_reason, self.reason)
                yield from self._completion(choice.delta)
            return
        kind = getattr(event, "type", "")
        if kind.startswith("response."):
            yield from self._response(kind, event)
        elif kind == "error":
            raise ModelError(str(getattr(event, "message", None) or getattr(event, "error", event)))
        else:
            yield from self._message(kind, event)

    def _completion(self, delta: Any) -> Iterator[_Piece]:
        """Parse a delta of OpenAI's Chat Completions API or a compatible API."""
        if thought := getattr(delta, "reasoning_content", None):
            yield _Piece("reasoning", "reasoning", thought)
        if delta.content:
            yield _Piece("text", "text", delta.content)
        for call in delta.tool_calls or ():
            known = self._tools.get(call.index)
            # Some servers repeat the call ID in each delta, and others send a different one each time. Only the first
            # delta of a call has the tool name.
            if known is None or (call.function.name and call.id not in (None, "", known[0])):
                self._tools[call.index] = call.id or f"call-{call.index}", call.function.name or ""
            name, tool = self._tools[call.index]
            yield _Piece("tool", name, call.function.arguments or "", tool)

    def _response(self, kind: str, event: Any) -> Iterator[_Piece]:
        """Parse an event of OpenAI's Responses API."""
        match kind:
            case "response.output_text.delta" | "response.refusal.delta":
                yield _Piece("text", event.item_id, event.delta)
            case "response.reasoning_summary_text.delta" | "response.reasoning_text.delta":
                yield _Piece("reasoning", event.item_id, event.delta)
            case "response.output_item.added" if event.item.type == "function_call":
                self._tools[event.item.id] = event.item.call_id, event.item.name
                yield _Piece("tool", event.item.call_id, "", event.item.name)
            case "response.function_call_arguments.delta":
                name, tool = self._tools[event.item_id]
                yield _Piece("tool", name, event.delta, tool)
            case "response.completed" | "response.incomplete":
                self.reason = "tool-calls" if self._tools else _REASONS[event.response.status]
            case "response.failed":
                raise ModelError(str(event.response.error))
            case _:
                pass

    def _message(self, kind: str, event: Any) -> Iterator[_Piece]:
        """Parse an event of Anthropic's Messages API."""
        match kind:
            case "content_block_start" if event.content_block.type in ("tool_use", "server_tool_use"):
                block = event.content_block
                self._tools[event.index] = block.id, block.name
                yield _Piece("tool", block.id, "", block.name)
            case "content_block_delta":
                match event.delta.type:
                    case "text_delta":
                        yield _Piece("text", f"text-{event.index}", event.delta.text)
                    case "thinking_delta":
                        yield _Piece("reasoning", f"reasoning-{event.index}", event.delta.thinking)
                    case "input_json_delta":
                        name, tool = self._tools[event.index]
                        yield _Piece("tool", name, event.delta.partial_json, tool)
                    case _:
                        pass
            case "message_delta":
                self.reason = _REASONS.get(event.delta.stop_reason, self.reason)
            case _:
                pass


async def _blocks(source: AsyncIterable[Any], events: _Events) -> AsyncIterator[_Block]:
    """Group deltas into consecutive blocks, and yield the start, fragments and end of each block."""
    last: _Piece | None = None
    text = ""
    async for event in source:
        for piece in events.read(event):
            if last is None or piece.block != last.block:
                if last is not None:
                    yield _Block(last.kind, last.block, text, last.tool, is_over=True)
                yield _Block(piece.kind, piece.block, None, piece.tool)
                text = ""
            if piece.text:
                yield _Block(piece.kind, piece.block, piece.text, piece.tool)
            last, text = piece, text + piece.text
    if last is not None:
        yield _Block(last.kind, last.block, text, last.tool, is_over=True)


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
    events = _Events()
    yield {"type": "start", "messageId": message_id or uuid4().hex}
    yield {"type": "start-step"}
    async for block in _blocks(source, events):
        if block.kind == "tool":
            yield _tool_input(block)
        elif block.text is None:
            yield {"type": f"{block.kind}-start", "id": block.name}
        elif block.is_over:
            yield {"type": f"{block.kind}-end", "id": block.name}
        else:
            yield {"type": f"{block.kind}-delta", "id": block.name, "delta": block.text}
    yield {"type": "finish-step"}
    yield {"type": "finish", "finishReason": events.reason}


def _tool_input(block: _Block) -> Chunk:
    call = {"toolCallId": block.name, "toolName": block.tool}
    if block.text is None:
        return {"type": "tool-input-start", **call}
    if not block.is_over:
        return {"type": "tool-input-delta", "toolCallId": block.name, "inputTextDelta": block.text}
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
    message = uuid4().hex
    events = _Events()
    yield {"type": "RUN_STARTED", **run}
    async for block in _blocks(source, events):
        of_message = {"messageId": f"{message}-{block.name}"}
        match block.kind, block.text, block.is_over:
            case "tool", None, _:
                yield {"type": "TOOL_CALL_START", "toolCallId": block.name, "toolCallName": block.tool}
            case "tool", _, True:
                yield {"type": "TOOL_CALL_END", "toolCallId": block.name}
            case "tool", _, _:
                yield {"type": "TOOL_CALL_ARGS", "toolCallId": block.name, "delta": block.text}
            case "text", None, _:
                yield {"type": "TEXT_MESSAGE_START", **of_message, "role": "assistant"}
            case "text", _, True:
                yield {"type": "TEXT_MESSAGE_END", **of_message}
            case "text", _, _:
                yield {"type": "TEXT_MESSAGE_CONTENT", **of_message, "delta": block.text}
            case _, None, _:
                yield {"type": "REASONING_START", **of_message}
                yield {"type": "REASONING_MESSAGE_START", **of_message, "role": "reasoning"}
            case _, _, True:
                yield {"type": "REASONING_MESSAGE_END", **of_message}
                yield {"type": "REASONING_END", **of_message}
            case _:
                yield {"type": "REASONING_MESSAGE_CONTENT", **of_message, "delta": block.text}
    yield {"type": "RUN_FINISHED", **run, "finishReason": events.reason.replace("-", "_")}
