"""The encoder for AG-UI events, as TanStack AI consumes them."""

from collections.abc import Iterator
from typing import Any, assert_never
from uuid import uuid4

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import to_text
from durable_streams_client.ai.providers import events
from durable_streams_client.ai.providers.events import Block, Event, Signature, ToolCall


class AgUiEncoder:
    """An ``events.Encoder`` that writes a response as one run, normally with one assistant message."""

    def __init__(self, thread_id: str, run_id: str) -> None:
        self._run = {"threadId": thread_id, "runId": run_id}
        self._message_id = ""
        self._has_text_since_call = False
        self._last_part: events.BlockKind | None = None
        """The kind of the message's last part, or None for a tool call or result."""
        self._reasoning_id = ""
        self._client_call_ids: set[str] = set()
        self._metadata: dict[str, list[Chunk]] = {}
        """The sources and files. No AG-UI event makes TanStack AI add parts for them."""

    def start(self) -> Iterator[Chunk]:
        """Yield the event that starts the run."""
        yield {"type": "RUN_STARTED", **self._run}

    def encode(self, event: Event) -> Iterator[Chunk]:
        """Yield the AG-UI events for an event."""
        match event:
            case events.BlockDelta(block, text) if block.kind == "text":
                yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": self._message_id, "delta": text}
            case events.BlockDelta(_, text):
                yield {"type": "REASONING_MESSAGE_CONTENT", "messageId": self._reasoning_id, "delta": text}
            case events.BlockStart(block):
                yield from self._start_text() if block.kind == "text" else self._start_reasoning(block)
                self._last_part = block.kind
            case events.BlockEnd(block):
                yield from self._end_block(block)
            case events.ToolStart() | events.ToolDelta() | events.ToolEnd() | events.ToolResult():
                yield from self._encode_tool_event(event)
            case events.Source(source_id, url, title):
                source = {"id": source_id, "title": title, **({"url": url} if url else {})}
                self._metadata.setdefault("sources", []).append(source)
            case events.File(url, media_type):
                self._metadata.setdefault("files", []).append({"url": url, "mediaType": media_type})
            case events.Finish():
                yield from self._flush_metadata()
                yield from self._finish_run(event)
            case events.Abort():
                yield from self._flush_metadata()
            case _:
                assert_never(event)

    def _start_message(self) -> Chunk:
        self._message_id = self._message_id or uuid4().hex
        return {"type": "TEXT_MESSAGE_START", "messageId": self._message_id, "role": "assistant"}

    def _end_message(self) -> Chunk:
        return {"type": "TEXT_MESSAGE_END", "messageId": self._message_id}

    def _ensure_message(self) -> Iterator[Chunk]:
        """Create the message to which reasoning and calls belong, so that every reader gives it the same ID."""
        if not self._message_id:
            yield self._start_message()
            yield self._end_message()

    def _start_text(self) -> Iterator[Chunk]:
        # Only a tool call resets TanStack AI's text buffer. After any other part, it would repeat the earlier text.
        if self._has_text_since_call and self._last_part != "text":
            self._message_id = ""
        self._has_text_since_call = True
        yield self._start_message()

    def _start_reasoning(self, block: Block) -> Iterator[Chunk]:
        yield from self._ensure_message()
        # TanStack AI recognizes redacted reasoning by this prefix.
        self._reasoning_id = ("redacted_thinking-" if block.is_redacted else "") + uuid4().hex
        yield {"type": "REASONING_START", "messageId": self._reasoning_id}
        yield {"type": "REASONING_MESSAGE_START", "messageId": self._reasoning_id, "role": "reasoning"}

    def _end_block(self, block: Block) -> Iterator[Chunk]:
        if block.kind == "text":
            yield self._end_message()
            return
        yield {"type": "REASONING_MESSAGE_END", "messageId": self._reasoning_id}
        yield from _encode_signature("message", self._reasoning_id, block.signature)
        yield {"type": "REASONING_END", "messageId": self._reasoning_id}

    def _encode_tool_event(self, event: events.ToolEvent) -> Iterator[Chunk]:
        match event:
            case events.ToolStart(call):
                yield from self._ensure_message()
                self._has_text_since_call = False
                self._last_part = None
                metadata = {"providerExecuted": True, **({"approvalId": call.approval_id} if call.approval_id else {})}
                yield {
                    "type": "TOOL_CALL_START",
                    "toolCallId": call.id,
                    "toolCallName": call.name,
                    "parentMessageId": self._message_id,
                    **({"metadata": metadata} if call.is_provider_executed else {}),
                }
            case events.ToolDelta(call, text):
                yield {"type": "TOOL_CALL_ARGS", "toolCallId": call.id, "delta": text}
            case events.ToolEnd(call, _, error):
                yield {"type": "TOOL_CALL_END", "toolCallId": call.id}
                yield from _encode_signature("tool-call", call.id, call.signature)
                if error:
                    yield self._encode_result(call, None, error)
                elif not call.is_provider_executed:
                    self._client_call_ids.add(call.id)
            case events.ToolResult(call, output, error):
                self._client_call_ids.discard(call.id)
                yield self._encode_result(call, output, error)

    def _encode_result(self, call: ToolCall, output: Any, error: str) -> Chunk:
        self._last_part = None
        result = {"type": "TOOL_CALL_RESULT", "messageId": uuid4().hex, "toolCallId": call.id, "role": "tool"}
        if error:
            return {**result, "content": to_text({"error": error}), "metadata": {"tanstack": {"state": "output-error"}}}
        return {**result, "content": to_text(output)}

    def _flush_metadata(self) -> Iterator[Chunk]:
        if self._metadata:
            yield self._start_message()
            yield {**self._end_message(), "metadata": self._metadata}

    def _finish_run(self, finish: events.Finish) -> Iterator[Chunk]:
        # TanStack AI runs every call without a result when the run finishes.
        # A run that ends in tools must finish with "stop". After "tool_calls", TanStack AI waits for another run. After
        # other reasons, it skips the client's tools, or sends a new request if the last part is a tool result.
        ends_in_tools = self._client_call_ids or (self._message_id and self._last_part is None)
        is_cut_off = finish.reason in ("length", "content-filter") and not ends_in_tools
        yield {
            "type": "RUN_FINISHED",
            **self._run,
            "finishReason": finish.reason.replace("-", "_") if is_cut_off else "stop",
            **({"usage": [finish.usage]} if finish.usage else {}),
        }


def _encode_signature(subtype: str, entity_id: str, signature: Signature | None) -> Iterator[Chunk]:
    if signature is not None:
        yield {
            "type": "REASONING_ENCRYPTED_VALUE",
            "subtype": subtype,
            "entityId": entity_id,
            "encryptedValue": signature.value,
        }
