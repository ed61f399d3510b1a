"""The parser for OpenAI's Responses format."""

from collections.abc import Mapping
from dataclasses import dataclass, field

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
from durable_streams_client.ai.providers.events import BlockKind, FinishReason, Signature, ToolCall
from durable_streams_client.errors import ModelError

_INCOMPLETE_REASONS: Mapping[str, FinishReason] = {
    "": "length",
    "max_output_tokens": "length",
    "max_tokens": "length",
    "content_filter": "content-filter",
}
_CLIENT_CALL_TYPES = (
    "function_call",
    "custom_tool_call",
    "computer_call",
    "local_shell_call",
    "shell_call",
    "apply_patch_call",
)
"""The calls that the application runs. Any other call, even of an unknown type, is the provider's by default."""
_XAI_SERVER_TOOLS = ("x_keyword_search", "x_semantic_search", "x_user_search", "x_thread_fetch", "view_x_video")
"""Tools that xAI runs itself but reports as custom tool calls."""
_OUTPUT_FIELDS = ("status", "results", "outputs", "tools")
_NON_INPUT_FIELDS = ("type", "id", "call_id", "execution", "error", "output", "result", *_OUTPUT_FIELDS)


@dataclass
class _Item:
    """The progress of an output item.

    Attributes:
        type: The item type.
        call: The tool call, if the item is one.
        shown_parts: The text reported so far for each part, by list name (``content`` or ``summary``) and index.
        is_done: Whether the complete item has been parsed.
    """

    type: str
    call: ToolCall | None = None
    shown_parts: dict[tuple[str, int], list[str]] = field(default_factory=dict)
    is_done: bool = False


class ResponsesParser:
    """A parser for the events of one response.

    The format repeats content in deltas, ``done`` events and the final response, and compatible servers omit any of
    these. The parser reports the first form that it sees, and whatever a later form appends to it.
    """

    def __init__(self, builder: ResponseBuilder) -> None:
        self._builder = builder
        self._items: dict[str | int, _Item] = {}
        """The items by ID and by output index. Some servers omit the ID or change it in each event."""
        self._last_call: ToolCall | None = None

    def parse(self, event: Fields) -> None:
        """Report an event's content to the builder.

        Raises:
            ModelError: The event reports that the response failed.
        """
        event_type = get_text(event, "type").removeprefix("response.")
        response = get_object(event, "response")
        match event_type:
            case "created":
                self._items.clear()
                self._builder.has_mandatory_finish_reason = True
                self._builder.finish_reason = None
            case "output_item.added":
                self._add_item(get_object(event, "item"), get_int(event, "output_index"))
            case "output_item.done":
                self._finish_item(get_object(event, "item"), get_int(event, "output_index"))
            case "output_text.annotation.added":
                self._add_annotation(get_object(event, "annotation"))
            case "audio.transcript.delta":
                self._builder.add_text("text", get_text(event, "delta"))
            case "completed" | "incomplete" | "done":
                status = get_text(response, "status")
                if status == "failed":
                    raise ModelError(describe_error(response.get("error")))
                self._finish_response(response, is_complete="incomplete" not in (event_type, status))
            case "failed" | "error":
                raise ModelError(describe_error(response.get("error") or event.get("error")))
            case _:
                self._parse_fragment(event_type, event)

    def _parse_fragment(self, event_type: str, event: Fields) -> None:
        subject, _, stage = event_type.rpartition(".")
        if stage not in ("delta", "done"):
            return
        is_whole = stage == "done"
        text = get_text(event, "text", "refusal", "arguments", "input") if is_whole else get_text(event, "delta")
        item_id = get_text(event, "item_id")
        index = get_int(event, "output_index")
        item = self._find_item(item_id, index)
        match subject:
            case "output_text" | "refusal" | "reasoning_text" | "reasoning" | "reasoning_summary_text":
                item_type = "reasoning" if subject.startswith("reasoning") else "message"
                if item is None or item.type != item_type:
                    item = self._add_item({"type": item_type, "id": item_id}, index)
                name = "summary" if subject == "reasoning_summary_text" else "content"
                self._add_part_text(item, (name, get_int(event, f"{name}_index") or 0), text, is_whole=is_whole)
            case "function_call_arguments" | "custom_tool_call_input" | "mcp_call_arguments":
                if item is not None and item.call is not None:
                    self._add_arguments(item.call, text, is_whole=is_whole)
            case _:
                pass

    def _find_item(self, item_id: str, index: int | None) -> _Item | None:
        return self._items.get(item_id if index is None or self._is_known(item_id) else index)

    def _is_known(self, item_id: str) -> bool:
        return bool(item_id) and item_id in self._items

    def _add_item(self, fields: Fields, index: int | None) -> _Item:
        item = _Item(get_text(fields, "type"))
        if item_id := get_text(fields, "id"):
            self._items[item_id] = item
        if index is not None or not item_id:
            self._items["" if index is None else index] = item
        if item.type.endswith("_call") or item.type in ("program", "mcp_approval_request"):
            item.call = self._last_call = self._builder.add_call(_make_call(fields))
            if item.call.name:
                self._builder.start_call(item.call)
        return item

    def _add_part_text(self, item: _Item, part: tuple[str, int], text: str, *, is_whole: bool) -> None:
        if is_whole:
            shown = "".join(item.shown_parts.get(part, ()))
            text = text.removeprefix(shown) if text.startswith(shown) else ""
        if not text:
            return
        kind: BlockKind = "reasoning" if item.type == "reasoning" else "text"
        separator = ""
        if kind == "reasoning" and item.shown_parts and part not in item.shown_parts:
            separator = "\n\n"  # The parts are paragraphs. They form one block because they share a signature.
        item.shown_parts.setdefault(part, []).append(text)
        self._builder.add_text(kind, separator + text)

    def _add_arguments(self, call: ToolCall, text: str, *, is_whole: bool) -> None:
        if not is_whole or call.has_placeholder:
            self._builder.add_arguments(call, text)
        elif text.startswith(call.arguments):
            self._builder.add_arguments(call, text.removeprefix(call.arguments))

    def _finish_item(self, fields: Fields, index: int | None) -> None:
        item_id = get_text(fields, "id")
        item_type = get_text(fields, "type")
        item = self._find_item(item_id, index)
        if item is None or item.type != item_type or (item.is_done and not self._is_known(item_id)):
            item = self._add_item(fields, index)
        if item.is_done:
            return
        item.is_done = True
        if item.call is not None:
            self._finish_call(item.call, fields)
        elif item_type in ("message", "reasoning"):
            self._finish_content(item, fields)
        elif item_type.endswith("_output"):
            call_id = get_text(fields, "call_id")
            call = self._builder.find_call(call_id) if call_id else self._last_call
            # A program that waited for a client tool was called in an earlier response.
            name = item_type.removesuffix("_output").removesuffix("_call")
            self._add_result(call or self._builder.add_call(ToolCall(call_id, name)), fields)
        elif item_type == "mcp_list_tools" and fields.get("error"):
            self._add_result(self._builder.add_call(ToolCall(item_id, item_type)), fields)

    def _finish_content(self, item: _Item, fields: Fields) -> None:
        was_streamed = bool(item.shown_parts)
        for name in ("summary", "content"):
            for index, part in enumerate(get_objects(fields, name)):
                if not was_streamed or (name, index) in item.shown_parts:
                    self._add_part_text(item, (name, index), get_text(part, "text", "refusal"), is_whole=True)
                for annotation in get_objects(part, "annotations"):
                    self._add_annotation(annotation)
        if value := get_text(fields, "encrypted_content"):
            metadata = {"openai": {"itemId": get_text(fields, "id"), "reasoningEncryptedContent": value}}
            self._builder.sign_reasoning(Signature(value, metadata))
        self._builder.end_block()

    def _add_annotation(self, annotation: Fields) -> None:
        title = get_text(annotation, "title", "filename")
        self._builder.add_source(get_text(annotation, "url"), title, get_text(annotation, "file_id"))

    def _finish_call(self, call: ToolCall, fields: Fields) -> None:
        call.name = call.name or get_text(fields, "name")
        call.is_provider_executed |= _is_provider_executed(fields)
        arguments = fields.get("arguments", fields.get("input"))
        if arguments is None and "name" not in fields:  # The input of a built-in tool is the item's own fields.
            arguments = {name: value for name, value in fields.items() if name not in _NON_INPUT_FIELDS}
        self._add_arguments(call, to_text(arguments), is_whole=True)
        if not call.is_provider_executed:
            if fields.get("status") == "incomplete":
                self._builder.end_call(call, INCOMPLETE_CALL_ERROR)
        elif call.approval_id or _has_output_item(fields):
            self._builder.end_call(call)
        else:
            self._add_result(call, fields)

    def _add_result(self, call: ToolCall, fields: Fields) -> None:
        output = fields.get("output", fields.get("result"))
        image = get_text(fields, "result") if fields["type"] == "image_generation_call" else ""
        if output is None or image:
            output = {name: fields[name] for name in _OUTPUT_FIELDS if name in fields}
        has_failed = fields.get("error") or fields.get("status") == "failed"
        self._builder.add_result(call, output, describe_error(fields.get("error")) if has_failed else "")
        if image:
            subtype = get_text(fields, "output_format").replace("svg", "svg+xml") or "png"
            self._builder.add_file(f"data:image/{subtype};base64,{image}", "image/*")
        for each in get_objects(fields, "outputs"):
            self._builder.add_file(get_text(each, "url"), "image/*")
        for source in get_objects(fields, "results") + get_objects(get_object(fields, "action"), "sources"):
            if url := get_text(source, "url", "source_website_url"):
                self._builder.add_source(url, get_text(source, "title"))

    def _finish_response(self, response: Fields, *, is_complete: bool) -> None:
        streamed_types = {item.type for item in self._items.values()}
        for fields in get_objects(response, "output"):
            # An unknown ID on a type that was streamed means that the server changed the ID, not that the item is new.
            if self._is_known(get_text(fields, "id")) or get_text(fields, "type") not in streamed_types:
                self._finish_item(fields, None)
        usage = get_object(response, "usage")
        self._builder.set_usage(
            get_int(usage, "input_tokens"), get_int(usage, "output_tokens"), get_int(usage, "total_tokens")
        )
        reason = get_text(get_object(response, "incomplete_details"), "reason")
        self._builder.finish_reason = "stop" if is_complete else _INCOMPLETE_REASONS.get(reason, "other")


def _make_call(item: Fields) -> ToolCall:
    item_type = item["type"]
    is_provider_executed = _is_provider_executed(item)
    return ToolCall(
        get_text(item, "call_id", "id"),
        get_text(item, "name") or ("" if item_type == "function_call" else item_type.removesuffix("_call")),
        is_provider_executed=is_provider_executed,
        has_text_input=item_type == "custom_tool_call" and not is_provider_executed,
        approval_id=get_text(item, "id") if item_type == "mcp_approval_request" else "",
    )


def _is_provider_executed(item: Fields) -> bool:
    match item:
        case {"execution": "client" | "server" as execution}:
            return bool(execution == "server")
        case {"type": "shell_call", "environment": {"type": environment}}:
            return bool(environment != "local")
        case {"type": "custom_tool_call", "name": name}:
            return name in _XAI_SERVER_TOOLS
        case _:
            return item["type"] not in _CLIENT_CALL_TYPES


def _has_output_item(item: Fields) -> bool:
    """Return whether the result of a call that the provider runs is a separate item."""
    return item["type"] == "tool_search_call" or (bool(item.get("call_id")) and item["type"] != "custom_tool_call")
