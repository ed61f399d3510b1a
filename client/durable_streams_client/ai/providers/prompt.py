"""Conversion of a frontend's messages to a Chat Completions prompt. Performs no I/O."""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from durable_streams_client.ai.providers.fields import Fields, get_object, get_objects, get_text, to_text


class AnsweredCall(NamedTuple):
    """A tool call with its output, or with the text of its error."""

    id: str
    name: str
    input: Any
    output: Any
    error: str = ""


def chat_completions_prompt(messages: Iterable[Fields]) -> list[Any]:
    """Convert the messages of Vercel's AI SDK or TanStack AI to the ``messages`` of a Chat Completions request.

    The prompt has the text, the user's images, and the tool calls with their results. It omits calls without a result,
    which a stop leaves and providers reject. It also omits system messages, because a browser can forge them.

    Args:
        messages: The chat's messages, each with a ``role`` and ``parts``.

    Returns:
        A new list of ``user``, ``assistant`` and ``tool`` messages.
    """
    prompt: list[Fields] = []
    for message in messages:
        if message.get("role") == "user":
            prompt += _convert_user_parts(get_objects(message, "parts"))
        elif message.get("role") == "assistant":
            prompt += _convert_assistant_parts(get_objects(message, "parts"))
    return prompt


def encode_step(text: str, calls: Sequence[AnsweredCall]) -> Iterator[Fields]:
    """Yield the prompt messages for the output of one model call and the results of its tools."""
    tool_calls = [
        {"id": call.id, "type": "function", "function": {"name": call.name, "arguments": _encode_input(call.input)}}
        for call in calls
    ]
    if text or calls:
        yield {"role": "assistant", "content": text or None, **({"tool_calls": tool_calls} if calls else {})}
    for call in calls:
        content = to_text({"error": call.error} if call.error else call.output)
        yield {"role": "tool", "tool_call_id": call.id, "content": content}


def _encode_input(value: Any) -> str:
    # Some servers parse the arguments of earlier calls, and reject the whole chat if they are not an object.
    return json.dumps(value if isinstance(value, dict) else {}, ensure_ascii=False)


def _convert_user_parts(parts: Sequence[Fields]) -> Iterator[Fields]:
    text = "\n".join(get_text(part, "text", "content") for part in parts if part.get("type") == "text")
    if images := [{"type": "image_url", "image_url": {"url": url}} for url in map(_find_image_url, parts) if url]:
        yield {"role": "user", "content": [*images, {"type": "text", "text": text}] if text else images}
    elif text:
        yield {"role": "user", "content": text}


def _find_image_url(part: Fields) -> str:
    match part:
        case {"type": "file", "mediaType": str(media_type)} if media_type.startswith("image/"):
            return get_text(part, "url")
        case {"type": "image", "source": {"type": "data", "mimeType": media_type, "value": value}}:
            return f"data:{media_type};base64,{value}"
        case {"type": "image", "source": {"type": "url", "value": str(url)}}:
            return url
        case _:
            return ""


def _convert_assistant_parts(parts: Sequence[Fields]) -> Iterator[Fields]:
    results = {get_text(part, "toolCallId"): part for part in parts if part.get("type") == "tool-result"}
    text, calls = "", list[AnsweredCall]()
    for part in parts:
        if calls and part.get("type") in ("text", "step-start", "tool-result"):
            yield from encode_step(text, calls)
            text, calls = "", []
        if part.get("type") == "text":
            text += get_text(part, "text", "content")
        elif call := _find_answered_call(part, results):
            calls.append(call)
    yield from encode_step(text, calls)


def _find_answered_call(part: Fields, results: Fields) -> AnsweredCall | None:
    """Return the call in a part if it has a result. ``results`` has TanStack AI's result parts by call ID."""
    call_id = get_text(part, "toolCallId", "id")
    name = get_text(part, "toolName", "name") or get_text(part, "type").removeprefix("tool-")
    call = AnsweredCall(call_id, name, part.get("input"), part.get("output"))
    match part:
        case {"type": "tool-call"} if result := get_object(results, call_id):
            return call._replace(output=result.get("content"), error=get_text(result, "error"))
        case {"approval": {"approved": False}}:
            return call._replace(error="The user denied the tool call.")
        case {"state": "output-available" | "output-error"} | {"type": "tool-call", "output": _}:
            return call._replace(error=get_text(part, "errorText"))
        case _:
            return None
