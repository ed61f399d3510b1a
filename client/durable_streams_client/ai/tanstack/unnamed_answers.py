"""The recognition of an answer that a page has sent before the response named it. Performs no I/O."""

from collections.abc import Mapping, Sequence
from itertools import pairwise

from durable_streams_client.ai.tanstack.messages import Message, MessageBuilder


def restore_answer_id(builder: MessageBuilder, sent: list[Message]) -> None:
    """Give the stored ID to an answer that a page has sent before the response named it.

    Until then, as during its first reasoning, the answer has a random ID in each page. A page has at most one such
    answer, which is recognized by its opening.
    """
    versions = builder.index_versions()
    unnamed = [index for index, message in enumerate(sent) if _is_unnamed_answer(message, versions)]
    if not unnamed:
        return
    answer = sent[unnamed[-1]]
    sent_ids = {message["id"] for message in sent}
    matching_ids = [
        key
        for key, version in versions.items()
        if key not in sent_ids and describe_opening(version["parts"]).startswith(answer["opening"])
    ]
    if not matching_ids:
        return
    # Several answers can start alike. Prefer the one at the same position, and otherwise take the newest.
    stored_successors = {first["id"]: second["id"] for first, second in pairwise(builder.messages)}
    successor_id = stored_successors.get(sent[unnamed[-1] - 1]["id"]) if unnamed[-1] > 0 else None
    answer["id"] = successor_id if successor_id in matching_ids else matching_ids[-1]


def describe_opening(parts: Sequence[object]) -> str:
    """Return a description of a message's first part, which later events can only extend.

    It is empty unless that part can arrive before the ID of its message.
    """
    match parts:
        case [{"type": "thinking", "content": str(text)}, *_]:  # Encrypted reasoning has no text.
            return f"thinking {text}"
        case [{"type": "structured-output", "raw": str(text)}, *_]:
            return f"structured-output {text}"
        case [{"type": "tool-call", "id": str(call_id)}, *_]:
            return f"tool-call {call_id!r}"
        case [{"type": "subagent", "subagent": {"id": str(run_id)}}, *_]:
            return f"subagent {run_id!r}"
        case _:
            return ""


def _is_unnamed_answer(message: Message, versions: Mapping[str, Message]) -> bool:
    return message["role"] == "assistant" and message["id"] not in versions and bool(message.get("opening"))
