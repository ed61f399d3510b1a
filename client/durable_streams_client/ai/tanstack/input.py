"""The allow lists for the questions, tool results and interrupt answers of a TanStack AI page."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text, to_text
from durable_streams_client.ai.chats.file_urls import FileUrlValidator
from durable_streams_client.ai.chats.input import (
    DENIAL_PREFIX,
    count_values,
    pick_allowed,
    pick_metadata,
)
from durable_streams_client.ai.chats.json_incremental import (
    count_text_values,
    encode_json,
    parse_integer_or_infinity,
    parse_json,
)
from durable_streams_client.ai.chats.json_validation import is_same, validate_value_count
from durable_streams_client.ai.tanstack.events import is_replacement
from durable_streams_client.ai.tanstack.messages import Message, Part, is_content_part, is_content_parts

_SOURCE_TYPES = ("data", "url")
"""A source of type ``file`` names a file in the application's account at the provider, which may be another user's."""


def resolve_question(sent: Message, versions: Sequence[Message]) -> Message:
    """Return the message to store for a page's question. An echo of a stored version keeps all fields of that version.

    Args:
        sent: The page's message.
        versions: The stored versions of the message, newest first.

    Raises:
        RequestError: The question has the ID of an answer, or a part that only the backend may supply.
    """
    if versions and versions[0]["role"] != "user":
        raise RequestError(f'the role of message "{sent["id"]}" must be "{versions[0]["role"]}"')
    parts = list(map(_to_allowed_part, sent["parts"]))
    question: Message = {"id": sent["id"], "role": "user", "parts": parts, **pick_metadata(sent)}
    for version in versions:
        if version["role"] == "user" and is_same(list(map(_to_allowed_part, version["parts"])), parts):
            stored = repair_surrogates(version)
            if is_same(pick_metadata(stored), pick_metadata(sent)):
                return stored
            return {**question, "parts": stored["parts"]}
    _require_allowed_types(parts)
    return question


def to_allowed_result(result: Chunk) -> dict[str, Any]:
    """Return the ``content`` and the ``metadata`` to store for the result of a client tool."""
    content = result.get("content")
    text = encode_json(content).decode() if isinstance(content, dict | list) else to_text(content)
    if get_object(result, "metadata", "tanstack").get("toolResultKind") == "text":
        return {"content": text, "metadata": {"tanstack": {"toolResultKind": "text"}}}
    validate_value_count(count_output_values(text))
    try:
        output = parse_json(text)
    except ValueError, RecursionError:
        return {"content": text}
    if not is_content_parts(output):
        return {"content": text}
    return {"content": to_text(_to_allowed_content(output))}


def resolve_resume(interrupts: Mapping[str, Chunk], resume: Sequence[Chunk]) -> list[Chunk]:
    """Return the answers to interrupts as an agent may receive them, after ``plan_request`` has accepted them."""
    resolutions: list[Chunk] = []
    for entry in resume:
        resolution = pick_allowed(entry, ("interruptId", "status"), ("payload",))
        interrupt = interrupts[entry["interruptId"]]
        is_approval = "toolCallId" in interrupt and get_object(interrupt, "metadata").get("kind") != "client_tool"
        match entry.get("payload"):
            case list(parts) if is_content_parts(parts):
                resolution["payload"] = _to_allowed_content(parts)
            case {"approved": False, "reason": str(reason)} if is_approval:
                # pydantic-ai makes the reason the tool's whole result.
                resolution["payload"] = {**entry["payload"], "reason": DENIAL_PREFIX + reason}
            case _:
                pass
        resolutions.append(resolution)
    return resolutions


def validate_output_files(files: FileUrlValidator, results: Iterable[Chunk], resume: Iterable[Chunk]) -> None:
    """Raise ``RequestError`` if a result's event or an interrupt's answer has a file that a page may not supply."""
    outputs = [result["content"] for result in results]
    for entry in resume:
        # TanStack AI makes the inner payload of a denial the tool's result.
        outputs += [entry.get("payload"), get_object(entry, "payload").get("payload")]
    for output in outputs:
        files.validate_output(_parse_output(output))


def _parse_output(output: object) -> object:
    """Return an output as the most lenient framework reads it. pydantic-ai also parses one that is marked as text."""
    if not isinstance(output, str):
        return output
    validate_value_count(count_output_values(output))
    try:
        return parse_json(output, parse_int=parse_integer_or_infinity)
    except ValueError, RecursionError:
        return output


def count_event_values(event: Chunk) -> int:
    """Return the number of JSON values that an event counts against the chat's limit.

    Only the types of events that can carry a page's values count, so the length of an answer does not matter.
    """
    if event.get("type") == "TOOL_CALL_RESULT":
        return count_output_values(event.get("content"))
    if event.get("type") == "MESSAGES_SNAPSHOT":
        results = [message for message in get_objects(event, "messages") if message.get("role") == "tool"]
        return count_values(event) + sum(count_output_values(result.get("content")) for result in results)
    if event.get("type") == "TEXT_MESSAGE_START" or is_replacement(event):
        return count_values(event)
    return 0


def count_output_values(output: object) -> int:
    """Count the JSON values of a tool's output. Each load parses an output that is JSON text."""
    if isinstance(output, str) and output.lstrip().startswith(("[", "{")):
        return count_text_values(output)
    return count_values(output)


def _to_allowed_content(parts: list[Part]) -> list[Part]:
    _require_allowed_types(parts)
    return list(map(_to_allowed_part, parts))


def _require_allowed_types(parts: Iterable[Part]) -> None:
    for part in parts:
        if part["type"] == "text" or part["type"].startswith("data-"):
            continue
        if not is_content_part(part) or get_text(part["source"], "type") not in _SOURCE_TYPES:
            raise RequestError('a page can supply only text, "data-" parts, and media with a "data" or "url" source')


def _to_allowed_part(part: Part) -> Part:
    if not is_content_part(part):
        return pick_allowed(part, ("type", "id"), ("data",))
    if part["type"] == "text":
        return pick_allowed(part, ("type", "content"))
    allowed: Part = {"type": part["type"], "source": pick_allowed(part["source"], ("type", "value", "mimeType"))}
    # The metadata of a part holds the provider's options.
    if metadata := pick_allowed(get_object(part, "metadata"), ("filename",)):
        allowed["metadata"] = metadata
    return allowed
