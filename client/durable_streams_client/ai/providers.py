"""What the clients of OpenAI and Anthropic yield, as chunks of the protocols that pages speak.

``chat.completions.create(stream=True)`` and ``responses.create(stream=True)`` of the one,
``messages.create(stream=True)`` and ``messages.stream(...)`` of the other. Text, reasoning and calls of tools are taken
over, all else is left out.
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
    """A part of a block; of another block than the one before, if the name is another one."""

    kind: Kind
    block: str
    text: str
    tool: str = ""
    """What is called."""


class _Block(NamedTuple):
    """A block begins (``text`` is None), has more text, or ends, with all of it."""

    kind: Kind
    name: str
    text: str | None
    tool: str
    is_over: bool = False


class _Events:
    """Reads one answer."""

    def __init__(self) -> None:
        self._tools: dict[object, tuple[str, str]] = {}
        """Calls by the place by which later events name them: the id, and what is called."""
        self.reason = "other"

    def read(self, event: Any) -> Iterator[_Piece]:
        """The pieces of one event."""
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
        """OpenAI's chat completions, and those who speak like it."""
        if thought := getattr(delta, "reasoning_content", None):
            yield _Piece("reasoning", "reasoning", thought)
        if delta.content:
            yield _Piece("text", "text", delta.content)
        for call in delta.tool_calls or ():
            known = self._tools.get(call.index)
            # Some servers say the id again with each piece, and some another one; the name comes with the first.
            if known is None or (call.function.name and call.id not in (None, "", known[0])):
                self._tools[call.index] = call.id or f"call-{call.index}", call.function.name or ""
            name, tool = self._tools[call.index]
            yield _Piece("tool", name, call.function.arguments or "", tool)

    def _response(self, kind: str, event: Any) -> Iterator[_Piece]:
        """OpenAI's responses."""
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
        """Anthropic's messages."""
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
    """One block after the other, each from its beginning to its end."""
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
    """An answer for Vercel's AI SDK, for ``UIMessageStreams``. Raises ModelError."""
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
        return {"type": "tool-input-error", **call, "input": block.text, "errorText": f"the input is no JSON: {error}"}


async def ag_ui_events(source: AsyncIterable[Any], thread_id: str, run_id: str | None = None) -> AsyncIterator[Chunk]:
    """An answer as events of AG-UI, which TanStack AI speaks, for ``ChatSessions``. Raises ModelError."""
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
