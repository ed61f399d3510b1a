"""The alternation of roles in a prompt, for the messages of both frontends. Performs no I/O.

The chat templates of Gemma 3 and Mistral require an assistant's message without tool calls between any two questions.
Joining the questions would lose their IDs and authors, and would not help after a tool's result.
"""

from typing import Any

from durable_streams_client.ai.chats.fields import get_object, get_text

Message = dict[str, Any]
Part = dict[str, Any]

NO_REPLY_TEXT = "(No reply.)"
_ANNOTATION_PREFIXES = ("step-start", "reasoning", "thinking", "custom", "data-", "source-", "ui-resource")


def add_missing_replies(messages: list[Message], text_field: str) -> list[Message]:
    """Return the messages with a placeholder wherever a question follows another question or a tool call.

    Args:
        messages: The prompt, which is not modified.
        text_field: The field of a text part that has the text in this frontend.
    """
    prompt: list[Message] = []
    needs_reply = False
    for message in messages:
        content = [part for part in message["parts"] if is_content(part, text_field)]
        if content and message["role"] == "user":
            if needs_reply:
                prompt += _add_reply(prompt.pop(), {"type": "text", text_field: NO_REPLY_TEXT})
            needs_reply = True
        elif content and message["role"] == "assistant":
            needs_reply = _ends_with_call(message["parts"], content[-1])
        prompt.append(message)
    return prompt


def _ends_with_call(parts: list[Part], last_content: Part) -> bool:
    """Return whether an answer ends with a tool call or its result instead of a reply."""
    # A hosted call, such as one that generates an image, can be the whole reply. An empty step marks an interruption.
    if _is_hosted(last_content):
        return parts[-1].get("type") == "step-start"
    return _is_tool(last_content)


def _add_reply(message: Message, reply: Part) -> list[Message]:
    """Return the messages that replace the last one before a question."""
    parts = list(message["parts"])
    while parts and parts[-1].get("type") == "step-start":
        parts.pop()
    step_start = max((index for index, part in enumerate(parts) if part.get("type") == "step-start"), default=0)
    if message["role"] == "assistant" and not any(map(_is_tool, parts[step_start:])):
        # Frameworks convert a step without content to an assistant's message, so a second one would not alternate.
        return [{**message, "parts": [*parts, reply]}]
    return [message, {"id": f"{message['id']}-no-reply", "role": "assistant", "metadata": {}, "parts": [reply]}]


def is_content(part: Part, text_field: str) -> bool:
    """Return whether a part is neither empty text nor an annotation, such as reasoning or a source."""
    if part.get("type") == "text":
        return bool(part.get(text_field))
    return not get_text(part, "type").startswith(_ANNOTATION_PREFIXES)


def _is_hosted(part: Part) -> bool:
    """Return whether a part is a provider's tool call that adds no tool message to the prompt."""
    if part.get("providerExecuted"):
        return True
    return bool(get_object(part, "metadata").get("providerExecuted")) and "output" not in part


def _is_tool(part: Part) -> bool:
    return get_text(part, "type").startswith(("tool-", "dynamic-tool"))
