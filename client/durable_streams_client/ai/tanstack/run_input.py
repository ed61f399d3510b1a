"""Conversion of a TanStack AI chat to the input of an AG-UI agent. Performs no I/O."""

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text, to_text
from durable_streams_client.ai.chats.hooks import GenerateContext
from durable_streams_client.ai.chats.input import pick_allowed
from durable_streams_client.ai.providers.prompt import ATTACHMENT_TYPES, unsupported_part_error
from durable_streams_client.ai.tanstack.encrypted_values import get_encrypted_value
from durable_streams_client.ai.tanstack.events import AGENT_THREAD_ID


def ag_ui_run_input(
    context: GenerateContext,
    *,
    tools: Iterable[Mapping[str, Any]] = (),
    forwarded_props: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the fields of a ``RunAgentInput``, for an agent framework such as pydantic-ai.

    Each request gets a new thread ID, unless it replies to interrupts. An agent that stores its threads, as LangGraph
    does, would otherwise add removed messages to the prompt, or those of another tenant's chat with the same ID.

    Args:
        context: What ``TanStackChats`` passes to ``generate``. It supplies the messages and the approvals. To trim the
            prompt, pass ``dataclasses.replace(context, messages=...)``.
        tools: The definitions of the client tools, each with ``name``, ``description`` and ``parameters``. The page's
            definitions are ignored, because a model treats them as the application's instructions.
        forwarded_props: The agent's ``forwardedProps``. Those of the page are in ``context.body["data"]``. Pass only
            fields that you have checked, because an agent can treat them as commands.

    Returns:
        A JSON object with AG-UI's field names.

    Raises:
        UnsupportedPartError: An assistant's message has a file, which AG-UI cannot carry.
    """
    messages = context.messages
    resume = [
        pick_allowed(entry, ("interruptId", "status"), ("payload",)) for entry in get_objects(context.body, "resume")
    ]
    interrupted_thread_id = _find_interrupted_thread(messages) if resume else ""
    return {
        "threadId": interrupted_thread_id or f"{context.chat_id}-{uuid4().hex}",
        "runId": uuid4().hex,
        "messages": [converted for message in messages for converted in _group_calls(_convert_message(message))],
        "tools": [dict(tool) for tool in tools],
        "resume": resume,
        "forwardedProps": dict(forwarded_props or {}),
        "context": [],
        "state": None,
    }


def _find_interrupted_thread(messages: Sequence[Chunk]) -> str:
    """Return the thread of the latest interrupt after the last question, or an empty string."""
    for message in reversed(messages):
        if message["role"] == "user":  # A page chooses the metadata of a question.
            break
        if thread_id := get_text(get_object(message, "metadata"), AGENT_THREAD_ID):
            return thread_id
    return ""


def _group_calls(messages: Iterable[Chunk]) -> list[Chunk]:
    """Move each tool call to the assistant message before it. Providers require the results to follow that message."""
    grouped: list[Chunk] = []
    for message in messages:
        if "toolCalls" in message and grouped and grouped[-1]["role"] == "assistant":
            calls = [*grouped[-1].get("toolCalls", ()), *message["toolCalls"]]
            grouped[-1] = {**grouped[-1], "toolCalls": calls}
        else:
            grouped.append(message)
    return grouped


def _convert_message(message: Chunk) -> Iterator[Chunk]:
    """Yield one AG-UI message for a user's message, and one for each part of an assistant's message."""
    own_value = _to_value_field(get_encrypted_value(message))  # A page cannot set `metadata.tanstack`.
    if message["role"] == "user":
        parts = [
            {"type": "text", "text": part.get("content")} if part["type"] == "text" else part
            for part in message["parts"]
            if not part["type"].startswith("data-")  # They are only for display, and AG-UI rejects them.
        ]
        yield {"id": message["id"], "role": "user", "content": parts, **own_value}
        return
    for index, part in enumerate(message["parts"]):
        fields = {"id": f"{message['id']}-{index}" if index else message["id"], "role": message["role"]}
        match part:
            case {"type": "text", "content": text} | {"type": "structured-output", "raw": text}:
                yield {**fields, "content": text, **own_value}
                own_value = {}
            case {"type": "thinking", "content": text}:
                yield {**fields, "role": "reasoning", "content": text, "encryptedValue": part.get("signature")}
            case {"type": "tool-call", "id": call_id, "name": name}:
                function = {"name": name, "arguments": _encode_arguments(part)}
                value = _to_value_field(get_text(get_object(part, "metadata"), "thoughtSignature"))
                call = {"id": call_id, "type": "function", "function": function, **value}
                yield {**fields, "toolCalls": [call], **own_value}
                own_value = {}
            case {"type": "tool-result", "toolCallId": call_id, "content": content}:
                value = _to_value_field(get_encrypted_value(part))
                yield {**fields, "role": "tool", "toolCallId": call_id, "content": to_text(content), **value}
            case {"type": part_type} if part_type in ATTACHMENT_TYPES:
                raise unsupported_part_error(part, "AG-UI accepts no files in an assistant's message")
            case _:
                pass


def _to_value_field(value: str) -> Chunk:
    return {"encryptedValue": value} if value else {}


def _encode_arguments(call: Chunk) -> str:
    """Return the model's own text if it is complete and current, because other spacing would miss the prompt cache."""
    arguments = get_text(call, "arguments")
    with contextlib.suppress(KeyError, ValueError, RecursionError):
        if json.loads(arguments) == call["input"]:
            return arguments
    # A call that was stopped has incomplete arguments and no input.
    return json.dumps(call.get("input", {}), ensure_ascii=False)
