"""The parser for OpenAI's Chat Completions format, with the extensions of compatible servers."""

from collections.abc import Mapping

from durable_streams_client.ai.chats.fields import (
    Fields,
    describe_error,
    get_int,
    get_list,
    get_object,
    get_objects,
    get_text,
    to_text,
)
from durable_streams_client.ai.providers.builder import ResponseBuilder, parse_arguments
from durable_streams_client.ai.providers.events import BlockKind, FinishReason, Signature, ToolCall
from durable_streams_client.errors import ModelError

_FINISH_REASONS: Mapping[str, FinishReason] = {
    "stop": "stop",
    "end_turn": "stop",
    "stop_sequence": "stop",
    "eos": "stop",
    "eos_token": "stop",
    "length": "length",
    "max_tokens": "length",
    "model_length": "length",
    "tool_calls": "tool-calls",
    "function_call": "tool-calls",
    "tool_use": "tool-calls",
    "content_filter": "content-filter",
    "refusal": "content-filter",
    # Gemini's own reasons, which some gateways relay unchanged.
    "safety": "content-filter",
    "recitation": "content-filter",
    "blocklist": "content-filter",
    "prohibited_content": "content-filter",
    "spii": "content-filter",
    "image_safety": "content-filter",
    "image_prohibited_content": "content-filter",
    "image_recitation": "content-filter",
}
_FAILURE_REASONS = ("error", "abort", "insufficient_system_resource", "function_call_filter", "malformed_function_call")


class ChatCompletionsParser:
    """A parser for the chunks of one response. With ``n`` > 1, it reads only the first choice."""

    def __init__(self, builder: ResponseBuilder) -> None:
        self._builder = builder
        self._has_content = False
        self._calls_by_index: dict[int | None, ToolCall] = {}
        """The latest call at each index. None maps to the latest call of all."""
        self._cumulative_calls: set[ToolCall] = set()
        """The calls whose fragments each repeat the input so far."""
        self._executed_tools: dict[int | None, ToolCall] = {}

    def parse(self, chunk: Fields) -> None:
        """Report a chunk's content to the builder.

        Raises:
            ModelError: The chunk reports that the response failed.
        """
        self._parse_citations(chunk)
        usage = get_object(chunk, "usage") or get_object(chunk, "x_groq", "usage")
        self._builder.set_usage(
            get_int(usage, "prompt_tokens"), get_int(usage, "completion_tokens"), get_int(usage, "total_tokens")
        )
        choice = next((choice for choice in get_objects(chunk, "choices") if not get_int(choice, "index")), {})
        # Some servers send a whole message instead of deltas. Perplexity sends both.
        delta = get_object(choice, "delta") or ({} if self._has_content else get_object(choice, "message"))
        self._has_content |= any(value for name, value in delta.items() if name != "role")
        self._parse_delta(delta)
        self._builder.add_text("text", "" if delta else get_text(choice, "text"))
        error = chunk.get("error") or choice.get("error") or get_object(chunk, "x_groq").get("error")
        if any(error.values()) if isinstance(error, Mapping) else error:  # An object of empty fields is no error.
            raise ModelError(describe_error(error))
        if reason := get_text(choice, "finish_reason"):
            self._builder.finish_reason = _parse_finish_reason(reason)

    def _parse_delta(self, delta: Fields) -> None:
        self._parse_reasoning(delta)
        for tool in get_objects(delta, "executed_tools"):
            self._parse_executed_tool(tool)
        self._parse_content("text", delta.get("content"))
        self._builder.add_text("text", get_text(delta, "refusal"))
        self._builder.add_text("text", get_text(get_object(delta, "audio"), "transcript"))
        self._parse_content("text", get_objects(delta, "images"))
        for annotation in get_objects(delta, "annotations"):
            self._add_source(get_object(annotation, "url_citation") or annotation)
        self._parse_citations(get_object(delta, "context"))  # Azure OpenAI On Your Data.
        for fragment in get_objects(delta, "tool_calls"):
            self._parse_call(fragment)
        if function := get_object(delta, "function_call"):
            self._parse_call({"index": 0, "function": function})

    def _parse_reasoning(self, delta: Fields) -> None:
        # Servers that use several of these fields repeat the same text in each.
        details = get_objects(delta, "reasoning_details") + get_objects(delta, "thinking_blocks")
        text = get_text(delta, "reasoning_content", "reasoning", "reasoning_text", "thinking")
        self._builder.add_text("reasoning", text)
        for detail in details:
            if not text:
                self._builder.add_text("reasoning", get_text(detail, "text", "summary", "thinking"))
            if value := get_text(detail, "signature", "data"):
                is_redacted = get_text(detail, "type") == "redacted_thinking"
                metadata: Fields = {"openrouter": {"reasoning_details": [detail]}}
                if not get_objects(delta, "reasoning_details"):  # LiteLLM relays Anthropic's blocks.
                    metadata = {"anthropic": {"redactedData" if is_redacted else "signature": value}}
                self._builder.sign_reasoning(Signature(value, metadata), is_redacted=is_redacted)
                self._builder.end_block()

    def _parse_content(self, kind: BlockKind, content: object) -> None:
        """Parse content that is a string, a typed part, or a list of either."""
        match content:
            case str():
                self._builder.add_text(kind, content)
            case list():
                for item in content:
                    self._parse_content(kind, item)
            case {"type": "thinking" | "reasoning", **part}:
                self._parse_content("reasoning", [part.get(name) for name in ("thinking", "summary", "text")])
            case {"image_url": str(url) | {"url": str(url)}}:
                self._builder.add_file(url, "image/*")
            case {"document_url": str(url)}:
                self._builder.add_file(url, "application/octet-stream")
            case {"text": str(text)} | {"refusal": str(text)}:
                self._builder.add_text(kind, text)
            case _:
                pass

    def _parse_citations(self, fields: Fields) -> None:
        # Search results come first because they have titles, and the builder keeps the first source for each URL.
        for citation in get_list(fields, "search_results") + get_list(fields, "citations"):
            if isinstance(citation, Mapping):
                self._add_source(citation)
            elif isinstance(citation, str):
                self._builder.add_source(citation)

    def _add_source(self, source: Fields) -> None:
        self._builder.add_source(get_text(source, "url"), get_text(source, "title"), get_text(source, "filepath"))

    def _parse_executed_tool(self, tool: Fields) -> None:
        """Parse a tool that Groq runs. It is sent once when it starts, and again with its output."""
        index = get_int(tool, "index")
        if (call := self._executed_tools.get(index)) is None:
            call = ToolCall("", get_text(tool, "name", "type"), is_provider_executed=True)
            self._executed_tools[index] = self._builder.add_call(call)
        if not call.arguments:
            self._builder.add_arguments(call, to_text(tool.get("arguments")))
        if tool.get("output") is not None and call.state != "ended":
            self._builder.add_result(call, tool["output"])
        for result in get_objects(get_object(tool, "search_results"), "results"):
            self._add_source(result)

    def _parse_call(self, fragment: Fields) -> None:
        custom = get_object(fragment, "custom")
        function = custom or get_object(fragment, "function")
        index = get_int(fragment, "index")
        call_id = get_text(fragment, "id")
        name = get_text(function, "name")
        arguments = to_text(function.get("input" if custom else "arguments"))
        call = self._find_continued_call(index, call_id, name, arguments)
        if call is None:
            if not (call_id or name or arguments):
                return
            call = self._builder.add_call(ToolCall(call_id, name))
        self._calls_by_index[index] = self._calls_by_index[None] = call
        if call.state == "new":
            call.id = call.id or call_id
            call.name += "" if name == call.name else name
            call.has_text_input |= bool(custom)
        if signature := get_text(get_object(fragment, "extra_content", "google"), "thought_signature"):
            call.signature = Signature(signature, {"google": {"thoughtSignature": signature}})
        self._builder.add_arguments(call, self._remove_repeated_input(call, arguments))

    def _remove_repeated_input(self, call: ToolCall, text: str) -> str:
        """Return the new input in a fragment. Some servers resend all input so far, or add ``{}`` after it."""
        if call.has_text_input or not call.arguments.startswith("{"):
            return text
        if text.startswith(call.arguments):
            # Where a value is expected, the same text can also begin a nested object, as in {"a":{"a":1}}.
            if call in self._cumulative_calls or not call.arguments.rstrip().endswith((":", "[", ",")):
                self._cumulative_calls.add(call)
                return text.removeprefix(call.arguments)
        elif text == "{}" and _is_complete(call):
            return ""
        return text

    def _find_continued_call(self, index: int | None, call_id: str, name: str, arguments: str) -> ToolCall | None:
        """Return the call that a fragment continues, or None if the fragment begins a call.

        OpenAI gives each call its own index, and sends the ID and the name once. Other servers omit the index or always
        send 0, omit the ID or change it in each fragment, and repeat or split the name.
        """
        call = self._calls_by_index.get(index)
        known_call = self._builder.find_call(call_id)
        if known_call and name == known_call.name and arguments == known_call.arguments and _is_complete(known_call):
            return known_call  # LocalAI repeats a whole call, even at another index. It must not run twice.
        if call is None:
            return None if name else known_call
        if index is None or not name:
            is_at_other_index = index is not None and any(
                each is known_call for key, each in self._calls_by_index.items() if key is not None
            )
            call = call if is_at_other_index else known_call or call
        if not (name and call.name):
            return call
        if call_id and call.id and call_id != call.id and known_call is None:
            return None
        if name != call.name:
            is_name_fragment = call.state == "new" and (index is not None or call is known_call)
            return call if is_name_fragment else None
        if call is known_call and call.has_placeholder:
            return call
        return None if arguments.lstrip().startswith("{") and _is_complete(call) else call


def _parse_finish_reason(reason: str) -> FinishReason:
    """Translate a provider's finish reason. Raises ``ModelError`` if it reports a failure."""
    # Gemini appends a detail, as in "content_filter: PROHIBITED_CONTENT".
    name = reason.partition(":")[0].lower()
    if name in _FAILURE_REASONS:
        raise ModelError(f"the provider ended the response with finish reason {reason!r}")
    return _FINISH_REASONS.get(name, "other")


def _is_complete(call: ToolCall) -> bool:
    try:
        parse_arguments(call.arguments)
    except ValueError:
        return False
    return True
