"""The parser for Anthropic's Messages format."""

from collections.abc import Mapping

from durable_streams_client.ai.chats.fields import (
    Fields,
    describe_error,
    get_int,
    get_object,
    get_objects,
    get_text,
    to_text,
)
from durable_streams_client.ai.providers.builder import INCOMPLETE_CALL_ERROR, ResponseBuilder
from durable_streams_client.ai.providers.events import FinishReason, Signature, ToolCall

_FINISH_REASONS: Mapping[str, FinishReason] = {
    "end_turn": "stop",
    "stop_sequence": "stop",
    "tool_use": "tool-calls",
    "max_tokens": "length",
    "model_context_window_exceeded": "length",
    "refusal": "content-filter",
}
_INPUT_TOKEN_FIELDS = ("input_tokens", "cache_creation_input_tokens", "cache_read_input_tokens")


class AnthropicMessagesParser:
    """A parser for the events of one response."""

    def __init__(self, builder: ResponseBuilder) -> None:
        self._builder = builder
        self._blocks: dict[int | None, tuple[Fields, ToolCall | None]] = {}
        """The initial content and the tool call of each open content block, by index."""
        self._input_tokens: dict[str, int] = {}

    def parse(self, event: Fields) -> None:
        """Report an event's content to the builder."""
        index = get_int(event, "index")
        if index is None and event.get("type") != "content_block_start":
            index = next(reversed(self._blocks), None)  # Blocks are sequential, so the latest one is meant.
        match event.get("type"):
            case "message_start":
                self._builder.has_mandatory_finish_reason = True
                self._builder.finish_reason = None
                message = get_object(event, "message")
                for block in get_objects(message, "content"):  # Programmatic tool calls arrive here, complete.
                    self._start_block(None, block)
                    self._stop_block(None)
                self._update_message(message, get_object(message, "usage"))
            case "content_block_start":
                self._start_block(index, get_object(event, "content_block"))
            case "content_block_delta":
                self._parse_delta(index, get_object(event, "delta"), is_replayed=event.get("replayed") is True)
            case "content_block_stop":
                self._stop_block(index, is_incomplete=event.get("incomplete") is True)
            case "message_delta":
                self._update_message(get_object(event, "delta"), get_object(event, "usage"))
            case "message_stop":
                for open_index in [each for each, (block, _) in self._blocks.items() if block.get("input")]:
                    self._stop_block(open_index)  # Otherwise, the call would run without its input.
                self._builder.finish_reason = self._builder.finish_reason or "other"
            case _:
                pass

    def _start_block(self, index: int | None, block: Fields) -> None:
        block_type = get_text(block, "type")
        call = None
        if block_type.endswith("tool_use"):
            is_provider_executed = block_type != "tool_use"
            call = self._builder.add_call(
                ToolCall(get_text(block, "id"), get_text(block, "name"), is_provider_executed)
            )
            self._builder.start_call(call)
        elif block_type.endswith("_tool_result"):
            self._add_result(block)
        elif block_type == "redacted_thinking" and (data := get_text(block, "data")):
            self._builder.end_block()
            self._builder.sign_reasoning(Signature(data, {"anthropic": {"redactedData": data}}), is_redacted=True)
        elif block_type == "container_upload":
            self._builder.add_source(document_id=get_text(block, "file_id"))
        elif block_type in ("text", "thinking"):
            self._add_content(block)
        self._blocks[index] = block, call

    def _parse_delta(self, index: int | None, delta: Fields, *, is_replayed: bool) -> None:
        _, call = self._blocks.get(index, ({}, None))
        match delta.get("type"):
            case "input_json_delta" if call is not None:
                self._builder.add_arguments(call, get_text(delta, "partial_json"))
            case "text_delta" | "thinking_delta" if not is_replayed:  # The previous response showed replayed text.
                self._add_content(delta)
            case "signature_delta":
                self._add_content(delta)
            case "citations_delta":
                self._add_citation(get_object(delta, "citation"))
            case _:
                pass

    def _add_content(self, content: Fields) -> None:
        """Report a text or thinking block, or a delta of one, which has the same field names."""
        self._builder.add_text("reasoning", get_text(content, "thinking"))
        if signature := get_text(content, "signature"):
            self._builder.sign_reasoning(Signature(signature, {"anthropic": {"signature": signature}}))
        self._builder.add_text("text", get_text(content, "text"))
        for citation in get_objects(content, "citations"):
            self._add_citation(citation)

    def _stop_block(self, index: int | None, *, is_incomplete: bool = False) -> None:
        block, call = self._blocks.pop(index, ({}, None))
        if call is None:
            if block.get("type") != "text":  # Citations split a sentence into several text blocks, which are joined.
                self._builder.end_block()
            return
        if not call.arguments and block.get("input"):
            self._builder.add_arguments(call, to_text(block["input"]))
        if is_incomplete or call.is_provider_executed:
            self._builder.end_call(call, INCOMPLETE_CALL_ERROR if is_incomplete else "")

    def _add_result(self, block: Fields) -> None:
        call_id = get_text(block, "tool_use_id")
        content = block.get("content")
        # After a paused turn, the call was in the previous response. Frontends reject a result without a call.
        call = self._builder.find_call(call_id) or self._builder.add_call(
            ToolCall(call_id, block["type"].removesuffix("_tool_result"))
        )
        result = get_object(block, "content")
        has_failed = block.get("is_error") or get_text(result, "type").endswith("_error")
        self._builder.add_result(call, content, describe_error(content) if has_failed else "")
        for each in (result, *get_objects(block, "content")):
            if url := get_text(each, "url"):
                self._builder.add_source(url, get_text(each, "title") or get_text(get_object(each, "content"), "title"))

    def _add_citation(self, citation: Fields) -> None:
        source = get_text(citation, "url", "source")
        index = get_int(citation, "document_index")
        title = get_text(citation, "title", "document_title")
        if source.startswith(("http://", "https://")):
            self._builder.add_source(source, title)
        else:
            document_id = source or get_text(citation, "file_id") or ("" if index is None else f"document-{index}")
            self._builder.add_source(title=title, document_id=document_id)

    def _update_message(self, message: Fields, usage: Fields) -> None:
        self._input_tokens |= {name: count for name in _INPUT_TOKEN_FIELDS if (count := get_int(usage, name))}
        self._builder.set_usage(sum(self._input_tokens.values()) or None, get_int(usage, "output_tokens"))
        if reason := get_text(message, "stop_reason"):
            self._builder.finish_reason = _FINISH_REASONS.get(reason, "other")
        if explanation := get_text(get_object(message, "stop_details"), "explanation"):
            self._builder.end_block()
            self._builder.add_text("text", explanation)
