"""Conversion of a frontend's messages to a Chat Completions prompt. Performs no I/O."""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from durable_streams_client.ai.chats.fields import Fields, get_object, get_objects, get_text, to_text
from durable_streams_client.errors import UnsupportedPartError

ATTACHMENT_TYPES = ("file", "image", "audio", "video", "document")
"""The types of the parts that hold a file. The first is the AI SDK's, and the others are TanStack AI's."""
_AUDIO_FORMATS = {"audio/wav": "wav", "audio/x-wav": "wav", "audio/mpeg": "mp3", "audio/mp3": "mp3"}
_MAX_DESCRIPTION_LENGTH = 200


class _AnsweredCall(NamedTuple):
    """A tool call and the text of its result."""

    id: str
    name: str
    input: Any
    result: str


def chat_completions_prompt(messages: Iterable[Fields]) -> list[Any]:
    """Convert the messages of Vercel's AI SDK or TanStack AI to the ``messages`` of a Chat Completions request.

    The prompt has the text, the user's attachments, and the tool calls with their results. It omits reasoning, sources
    and ``data-*`` parts, which are only for display, and calls without a result, which a stop leaves and providers
    reject. System messages are included: the chat helpers store only those that the backend has added.

    Args:
        messages: The chat's messages, each with a ``role`` and ``parts``.

    Returns:
        A new list of ``system``, ``user``, ``assistant`` and ``tool`` messages.

    Raises:
        UnsupportedPartError: A message has a part that the format cannot carry. It accepts attachments only from the
            user: images, and PDF, WAV and MP3 files that are included as base64 data.
    """
    prompt: list[Fields] = []
    for message in messages:
        if message.get("role") == "user":
            prompt += _convert_user_parts(get_objects(message, "parts"))
        elif message.get("role") == "assistant":
            prompt += _convert_assistant_parts(get_objects(message, "parts"))
        elif message.get("role") == "system":
            prompt += _convert_system_parts(get_objects(message, "parts"))
    return prompt


def unsupported_part_error(part: Fields, reason: str) -> UnsupportedPartError:
    """Return an error that tells the user which part cannot be sent, and why."""
    description = f"the {get_text(part, 'type')} part"
    if filename := _get_filename(part):
        description += f" {filename!r}"
    if media_type := _get_media_type(part):
        description += f" ({media_type})"
    return UnsupportedPartError(
        f"Cannot send {description[:_MAX_DESCRIPTION_LENGTH]} to the model: {reason}. Remove it from the chat."
    )


def _convert_system_parts(parts: Sequence[Fields]) -> Iterator[Fields]:
    for part in parts:
        part_type = get_text(part, "type")
        if part_type == "text":
            yield {"role": "system", "content": get_text(part, "text", "content")}
        elif not part_type.startswith("data-"):
            raise unsupported_part_error(part, "Chat Completions accepts only text in a system message")


def _convert_user_parts(parts: Sequence[Fields]) -> Iterator[Fields]:
    texts = []
    attachments = []
    for part in parts:
        part_type = get_text(part, "type")
        if part_type == "text":
            texts.append(get_text(part, "text", "content"))
        elif not part_type.startswith("data-"):
            attachments.append(_convert_attachment(part))
    text = "\n".join(texts)
    if attachments:
        yield {"role": "user", "content": [*attachments, {"type": "text", "text": text}] if text else attachments}
    elif text:
        yield {"role": "user", "content": text}


def _convert_attachment(part: Fields) -> Fields:
    media_type = _get_media_type(part)
    url = _get_url(part)
    if url and (part.get("type") == "image" or media_type.startswith("image/")):
        return {"type": "image_url", "image_url": {"url": url}}
    header, _, data = url.partition(",")
    if header.startswith("data:") and header.endswith(";base64"):
        if media_type == "application/pdf":
            return {"type": "file", "file": {"filename": _get_filename(part) or "document.pdf", "file_data": url}}
        if media_type in _AUDIO_FORMATS:
            return {"type": "input_audio", "input_audio": {"data": data, "format": _AUDIO_FORMATS[media_type]}}
    raise unsupported_part_error(part, "Chat Completions accepts only text, images, and inline PDF, WAV and MP3 files")


def _get_url(part: Fields) -> str:
    """Return the URL of an attachment, which is a data URL if the part has the content."""
    match part:
        case {"source": {"type": "data", "value": str(data)}}:
            return f"data:{_get_media_type(part)};base64,{data}"
        case {"source": {"type": "url", "value": str(url)}}:
            return url
        case _:
            return get_text(part, "url")


def _get_media_type(part: Fields) -> str:
    media_type = get_text(part, "mediaType") or get_text(get_object(part, "source"), "mimeType")
    return media_type.partition(";")[0].lower()


def _get_filename(part: Fields) -> str:
    return get_text(part, "filename") or get_text(get_object(part, "metadata"), "filename")


def _convert_assistant_parts(parts: Sequence[Fields]) -> Iterator[Fields]:
    results = {get_text(part, "toolCallId"): part for part in parts if _is_tanstack_result(part)}
    text = ""
    calls: list[_AnsweredCall] = []
    for part in parts:
        part_type = get_text(part, "type")
        if part_type in ATTACHMENT_TYPES:
            raise unsupported_part_error(part, "Chat Completions accepts no files in an assistant's message")
        if calls and (part_type in ("text", "structured-output", "step-start") or _is_tanstack_result(part)):
            yield from _encode_step(text, calls)
            text = ""
            calls = []
        if part_type == "text":
            text += get_text(part, "text", "content")
        elif part_type == "structured-output":
            text += get_text(part, "raw")
        elif (result := _find_result(part, results)) is not None:
            name = get_text(part, "toolName", "name") or part_type.removeprefix("tool-")
            calls.append(_AnsweredCall(get_text(part, "toolCallId", "id"), name, part.get("input"), result))
    yield from _encode_step(text, calls)


def _is_tanstack_result(part: Fields) -> bool:
    # In the AI SDK, this is the type of a call to a tool that is named `result`.
    return part.get("type") == "tool-result" and "input" not in part and "rawInput" not in part


def _find_result(part: Fields, results: Fields) -> str | None:
    """Return the text of a call's result, or None. ``results`` has TanStack AI's result parts by call ID."""
    match part:
        case {"type": "tool-call", "id": str(call_id)} if call_id in results:
            result = results[call_id]
            error = get_text(result, "error")
            return _encode_error(error) if error else _encode_output(result.get("content"))
        case {"approval": {"approved": False}}:
            return _encode_error("The user denied the tool call.")
        case {"state": "output-error"}:
            return _encode_error(get_text(part, "errorText"))
        case {"state": "output-available"} | {"type": "tool-call", "output": _}:
            return _encode_output(part.get("output"))
        case _:
            return None


def _encode_step(text: str, calls: Sequence[_AnsweredCall]) -> Iterator[Fields]:
    """Yield the prompt messages for the output of one model call and the results of its tools."""
    tool_calls = [
        {"id": call.id, "type": "function", "function": {"name": call.name, "arguments": _encode_input(call.input)}}
        for call in calls
    ]
    if text or calls:
        yield {"role": "assistant", "content": text or None, **({"tool_calls": tool_calls} if calls else {})}
    for call in calls:
        yield {"role": "tool", "tool_call_id": call.id, "content": call.result}


def _encode_input(value: Any) -> str:
    # Some servers parse the arguments of earlier calls, and reject the whole chat if they are not an object.
    return json.dumps(value if isinstance(value, dict) else {}, ensure_ascii=False)


def _encode_output(output: Any) -> str:
    return "null" if output is None else to_text(output)


def _encode_error(text: str) -> str:
    return to_text({"error": text})
