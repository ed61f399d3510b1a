"""The state of a response under conversion, shared by the parsers of all provider formats."""

import json
import mimetypes
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.providers.events import (
    Abort,
    Block,
    BlockDelta,
    BlockEnd,
    BlockKind,
    BlockStart,
    Event,
    File,
    Finish,
    FinishReason,
    Signature,
    Source,
    ToolCall,
    ToolDelta,
    ToolEnd,
    ToolResult,
    ToolStart,
)
from durable_streams_client.errors import ModelError

_TRUNCATION_ERROR = "the provider's stream ended before the response was complete: it has no finish reason"
INCOMPLETE_CALL_ERROR = "The response ended before the tool call was complete."


class ResponseBuilder:
    """A producer of well-ordered events from content that arrives in any order.

    Every block and tool call starts once, before its deltas, and ends once. Calls that the page runs end only in
    ``finish``: more input can arrive until then, and a response that fails must not run tools.

    Attributes:
        finish_reason: The provider's finish reason, or None if it has not sent one.
        has_mandatory_finish_reason: Whether the stream's format always has a finish reason, whatever the server.
    """

    def __init__(self, *, require_finish_reason: bool) -> None:
        self.finish_reason: FinishReason | None = None
        self.has_mandatory_finish_reason = False
        self._require_finish_reason = require_finish_reason
        self._events: list[Event] = []
        self._block: Block | None = None
        self._block_count = 0
        self._calls: list[ToolCall] = []
        self._call_ids: set[str] = set()
        self._source_ids: set[str] = set()
        self._usage: dict[str, int] = {}
        self._total_tokens = 0

    def take_events(self) -> list[Event]:
        """Remove and return the events produced since the last call."""
        events = self._events
        self._events = []
        return events

    def add_text(self, kind: BlockKind, text: str) -> None:
        """Append to the open block, or to a new one if the kind differs."""
        if text:
            block = self._open_block(kind)
            self._events.append(BlockDelta(block, text))

    def sign_reasoning(self, signature: Signature, *, is_redacted: bool = False) -> None:
        """Attach a signature to the open reasoning block, or to a new, empty one."""
        block = self._open_block("reasoning")
        block.signature = signature
        block.is_redacted = is_redacted

    def end_block(self) -> None:
        """End the open block, if there is one."""
        if self._block is not None:
            self._events.append(BlockEnd(self._block))
            self._block = None

    def _open_block(self, kind: BlockKind) -> Block:
        if self._block is None or self._block.kind != kind:
            self.end_block()
            self._block = Block(kind, f"{kind}-{self._block_count}")
            self._block_count += 1
            self._events.append(BlockStart(self._block))
        return self._block

    def add_call(self, call: ToolCall) -> ToolCall:
        """Register and return a tool call. Its ID and name may change until it starts."""
        self._calls.append(call)
        return call

    def find_call(self, call_id: str) -> ToolCall | None:
        """Return the latest call with an ID."""
        return next((call for call in reversed(self._calls) if call.id == call_id), None) if call_id else None

    def start_call(self, call: ToolCall) -> None:
        """Start a call unless it has started. Earlier named calls start first, to keep the provider's order."""
        if call.state != "new":
            return
        self.end_block()
        for each in self._calls[: self._calls.index(call) + 1]:
            if each.state == "new" and (each.name or each is call):
                if not each.id or each.id in self._call_ids:
                    each.id = f"call_{uuid4().hex}"  # Random, because IDs must be unique across a chat's responses.
                self._call_ids.add(each.id)
                each.state = "started"
                self._events.append(ToolStart(each))
                if each.has_text_input:
                    self._events.append(ToolDelta(each, '"'))
                self._emit_arguments(each, each.arguments)

    def add_arguments(self, call: ToolCall, text: str) -> None:
        """Append to a call's input. The first input starts the call, or is held back while the call has no name."""
        if not text or call.state == "ended":
            return
        if call.has_placeholder and text.lstrip().startswith("{"):
            call.arguments = ""
            call.has_placeholder = False
        self._release_placeholder(call)
        call.has_placeholder = text == "{}" and not (call.arguments or call.has_text_input)
        call.arguments += text
        if call.state == "started":
            self._emit_arguments(call, text)
        elif call.name:
            self.start_call(call)

    def _release_placeholder(self, call: ToolCall) -> None:
        if call.has_placeholder:
            call.has_placeholder = False
            if call.state == "started":
                self._emit_arguments(call, call.arguments)

    def _emit_arguments(self, call: ToolCall, text: str) -> None:
        if text and not call.has_placeholder:
            self._events.append(ToolDelta(call, json.dumps(text)[1:-1] if call.has_text_input else text))

    def end_call(self, call: ToolCall, error: str = "") -> None:
        """End a call's input unless it has ended. The call fails if ``error`` is given or the input is invalid."""
        if call.state == "ended":
            return
        self.start_call(call)
        value: Any = call.arguments
        if call.has_text_input:
            self._events.append(ToolDelta(call, '"'))
        elif not error:
            if not call.arguments.strip():
                self.add_arguments(call, "{}")
            try:
                value = parse_arguments(call.arguments)
            except ValueError as parse_error:
                error = f"The tool input is not valid JSON: {parse_error}"
        if not (call.name or error):
            error = "The tool call has no tool name."
        self._release_placeholder(call)
        call.state = "ended"
        self._events.append(ToolEnd(call, call.arguments if error else value, error))

    def add_result(self, call: ToolCall, output: Any, error: str = "") -> None:
        """Record the output or the error of a call, which proves that the provider ran it."""
        call.is_provider_executed = True
        self.end_call(call)
        self._events.append(ToolResult(call, output, error))

    def add_source(self, url: str = "", title: str = "", document_id: str = "") -> None:
        """Cite a web page or a document, unless the response has already cited it."""
        source_id = url or document_id or title
        if source_id and source_id not in self._source_ids:
            self._source_ids.add(source_id)
            self._events.append(Source(source_id, url, title or source_id))

    def add_file(self, url: str, default_media_type: str) -> None:
        """Add a generated file. The default media type applies if the URL does not reveal one."""
        if url:
            self.end_block()
            media_type, _ = mimetypes.guess_type(url[: url.find(",") + 1] if url.startswith("data:") else url)
            self._events.append(File(url, media_type or default_media_type))

    def set_usage(self, input_tokens: int | None, output_tokens: int | None, total_tokens: int | None = None) -> None:
        """Update the token counts. None keeps the previous count."""
        for name, count in (("inputTokens", input_tokens), ("outputTokens", output_tokens)):
            if count is not None:
                self._usage[name] = count
        if total_tokens is not None:
            self._total_tokens = total_tokens

    def finish(self) -> None:
        """End the response after the provider's last event.

        Raises:
            ModelError: The stream is truncated.
        """
        if self.finish_reason is None and self.has_mandatory_finish_reason:
            raise ModelError(_TRUNCATION_ERROR)
        if self.finish_reason is None and self._require_finish_reason:
            raise ModelError(f"{_TRUNCATION_ERROR}; if your server never sends one, pass require_finish_reason=False")
        reason = self.finish_reason or "other"
        if reason == "stop" and any(call.state != "ended" and not call.is_provider_executed for call in self._calls):
            reason = "tool-calls"
        may_be_cut_off = self.finish_reason in (None, "length")
        self.end_block()
        for call in self._calls:
            # Parsing detects JSON that was cut off, but not empty input or free text.
            is_unverifiable = call.has_text_input or not call.arguments.strip()
            is_incomplete = reason == "content-filter" or (may_be_cut_off and is_unverifiable)
            self.end_call(call, INCOMPLETE_CALL_ERROR if is_incomplete else "")
        # Gemini and xAI count reasoning tokens only in their total. Anthropic reports no total.
        total_tokens = self._total_tokens or sum(self._usage.values())
        usage = {**self._usage, "totalTokens": total_tokens} if self._usage or total_tokens else {}
        self._events.append(Finish(reason, usage))

    def abort(self) -> None:
        """End a response that failed. Its open calls fail too."""
        self.end_block()
        for call in self._calls:
            self.end_call(call, INCOMPLETE_CALL_ERROR)
        self._events.append(Abort())


def parse_arguments(text: str) -> Any:
    """Parse the JSON input of a tool call.

    Raises:
        ValueError: The text is not JSON, or has a value that cannot be stored, such as ``NaN`` or ``1e999``.
    """
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    return {} if value is None else value
