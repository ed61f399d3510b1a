"""The prompt of a TanStack AI chat. An interrupted step contributes only what any provider accepts."""

import json

from durable_streams_client.ai.chats.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.chats.fields import get_object, get_text
from durable_streams_client.ai.chats.turns import add_missing_replies
from durable_streams_client.ai.tanstack.messages import Message

UNANSWERED_CALL_ERROR = "The tool call was interrupted."


def to_prompt(messages: list[Message]) -> list[Message]:
    """Return a copy of the messages for the model."""
    prompt = list(map(repair_surrogates, messages))
    question_index = max((index for index, message in enumerate(prompt) if message["role"] == "user"), default=-1)
    for index, message in enumerate(prompt):
        if message["role"] != "assistant":
            continue
        is_interrupted = get_object(message, "metadata", "tanstack").get("stopReason") in ("aborted", "error")
        if is_interrupted:
            _omit_unfinished_state(message)
        if is_interrupted or index < question_index:
            _end_calls(message)
        for part in message["parts"]:
            if part.get("type") == "tool-call" and part.get("state") == "error" and "input" not in part:
                part["arguments"] = "{}"  # Providers reject incomplete arguments.
    return add_missing_replies(prompt, "content")


def is_hosted_call(part: Chunk) -> bool:
    """Return whether a part is a tool call that the provider executes. pydantic-ai marks one only in its ID."""
    if part.get("type") != "tool-call":
        return False
    return bool(get_object(part, "metadata").get("providerExecuted")) or get_text(part, "id").startswith(
        "pyd_ai_builtin|"
    )


def _omit_unfinished_state(message: Message) -> None:
    """Remove the provider's state from the unfinished step of an interrupted message.

    That step follows the last successful result of an application's tool, because such a tool runs only after its
    model call has finished.
    """
    parts = message["parts"]
    hosted_ids = {part["id"] for part in parts if is_hosted_call(part)}
    finished_count = 0
    for count, part in enumerate(parts, 1):
        is_success = part.get("type") == "tool-result" and part.get("state") == "complete"
        if is_success and get_text(part, "toolCallId") not in hosted_ids:
            finished_count = count
    message["parts"] = parts[:finished_count]
    for part in parts[finished_count:]:
        if part.get("type") == "thinking" or (is_hosted_call(part) and "output" not in part):
            continue
        if part.get("type") in ("text", "tool-call"):
            part.pop("metadata", None)
        message["parts"].append(part)
    for name in ("stopReason", "responseId", "responseItems"):
        message["metadata"]["tanstack"].pop(name, None)
    if not finished_count:
        message["metadata"]["tanstack"].pop("signature", None)


def _end_calls(message: Message) -> None:
    """End the application's unanswered calls with an error, and omit the provider's calls that wait for an approval."""
    answered_ids = {get_text(part, "toolCallId") for part in message["parts"] if part.get("type") == "tool-result"}
    kept = []
    results = []
    for part in message["parts"]:
        is_unanswered = part.get("type") == "tool-call" and "output" not in part and part["id"] not in answered_ids
        if is_unanswered and get_object(part, "metadata").get("approvalId"):
            continue
        kept.append(part)
        if is_unanswered and not is_hosted_call(part):
            output = {"error": UNANSWERED_CALL_ERROR}
            part.update(state="error", output=output)
            content = json.dumps(output, separators=(",", ":"))
            results.append(
                {"type": "tool-result", "toolCallId": part["id"], "state": "error", "content": content, **output}
            )
    message["parts"] = kept + results
