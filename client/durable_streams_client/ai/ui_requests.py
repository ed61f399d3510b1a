"""The effect of a request of Vercel's AI SDK on the stored messages, without I/O.

A request contains the page's copy of the whole chat, which may be stale or forged. Only the user's new or edited
messages and the answers to pending tool calls are taken from it.
"""

from collections.abc import Container
from copy import deepcopy
from http import HTTPStatus
from itertools import takewhile
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.chats import RequestError, validate_messages
from durable_streams_client.ai.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.ui_messages import INTERRUPTED_TOOL_TEXT, Message, Part, is_unfinished_tool, pick

STALE_TEXT = "The chat was changed in another tab. Reload the page and try again."


def validate_request(body: Any) -> None:
    """Raise ``RequestError`` unless ``body`` has the shape of a request of the AI SDK."""
    validate_messages(body, _is_message)
    if not isinstance(body.get("messageId"), str | None) or not isinstance(body.get("knownIds", []), list):
        raise RequestError('"messageId" must be a string, and "knownIds" must be an array')


def _is_message(value: Any) -> bool:
    match value:
        case {"id": str(), "role": "user" | "assistant" | "system", "parts": list(parts)}:
            return all(_is_part(part, value["role"]) for part in parts)
        case _:
            return False


def _is_part(value: Any, role: str) -> bool:
    match value:
        case {"type": "text", "text": str()} | {"type": "file", "url": str(), "mediaType": str()}:
            return True
        case {"type": str(kind)}:
            return role == "assistant" or kind.startswith("data-")
        case _:
            return False


def apply_request(stored: list[Message], used_ids: Container[str], body: Chunk, response_id: str) -> list[Message]:
    """Return the messages after a valid request. The last one is the assistant message that the response extends.

    Args:
        stored: The chat's messages.
        used_ids: The IDs of all messages that the chat has ever had.
        body: The request.
        response_id: The ID of the new response.

    Raises:
        RequestError: The request is based on an outdated copy of the chat.
    """
    messages, sent = deepcopy(stored), body["messages"]
    _merge_answers(messages, sent)
    new = list(takewhile(lambda message: message["role"] == "user" and message["id"] not in used_ids, reversed(sent)))
    answer: Message = {"id": uuid4().hex, "role": "assistant", "metadata": {}, "parts": []}
    if new:
        messages += map(_user_message, reversed(new))
    elif sent[-1]["role"] == "user":
        # With the old ID, the new answer replaces the old one on a page that has loaded the history just before.
        answer["id"] = _rewind(messages, body)
    else:
        _require_current(bool(messages) and _response_id(sent[-1]) == _response_id(messages[-1]))
        answer = messages.pop()
        _require_current(answer["metadata"]["responseStatus"] != "streaming")
        if body.get("messageId") not in (None, answer["id"]):
            raise RequestError("Only the newest message can be continued.", HTTPStatus.CONFLICT)
    answer["metadata"].update(responseId=response_id, responseStatus="streaming")
    return [*messages, answer]


def _rewind(messages: list[Message], body: Chunk) -> str:
    """Remove what follows the user message that is edited or answered again. Return the ID of its old answer."""
    last, target_id = body["messages"][-1], body.get("messageId")
    ids = [message["id"] for message in messages]
    _require_current(last["id"] in ids and target_id in (None, *ids))
    end = ids.index(last["id"]) + 1
    answers = [message for message in messages[end:] if message["role"] == "assistant"]
    _require_current(messages[end - 1]["role"] == "user")
    # The page has removed the later messages before sending, so the request does not show which of them it has seen.
    if "knownIds" in body:
        removed_ids = {*_user_ids(messages[end:]), *map(_response_id, answers)}
        _require_current(removed_ids.issubset(map(str, body["knownIds"])))
    if target_id is None:  # The page regenerates the turn that is its last one.
        _require_current(not _user_ids(messages[end:]))
    else:
        _require_current({message["id"] for message in body["messages"]}.issuperset(_user_ids(messages[:end])))
        if body.get("trigger") != "regenerate-message":
            _require_current(target_id == last["id"])
            messages[end - 1] = _user_message(last)
    del messages[end:]
    return str(answers[0]["id"])


def _merge_answers(messages: list[Message], sent: list[Message]) -> None:
    """Copy the page's tool results and approvals to the stored calls that wait for them."""
    sent_by_id = {message["id"]: message for message in sent}
    for message in messages:
        copy = sent_by_id.get(message["id"])
        if copy and message["role"] == "assistant" and _response_id(copy) == _response_id(message):
            answers = {str(part.get("toolCallId")): part for part in copy["parts"]}
            for part in filter(is_unfinished_tool, message["parts"]):
                _merge_answer(part, answers.get(part["toolCallId"], {}))


def _merge_answer(part: Part, answer: Part) -> None:
    approval = answer.get("approval")
    if part["state"] == "approval-requested" and isinstance(approval, dict) and "approved" in approval:
        reason = pick(approval, "reason") if isinstance(approval.get("reason"), str) else {}
        part["approval"].update(reason, approved=approval["approved"] is True)
        part["state"] = "approval-responded"
    if part.get("providerExecuted") or ("approval" in part and not part["approval"].get("approved")):
        return
    if answer.get("state") == "output-available":
        part.update(state="output-available", output=answer.get("output"))
    elif answer.get("state") == "output-error":
        part.update(state="output-error", errorText=str(answer.get("errorText", "")))


def model_messages(messages: list[Message]) -> list[Message]:
    """Return the messages for the model. Providers reject empty messages, and earlier tool calls without a result."""
    messages = repair_surrogates(messages)
    for message in messages[:-1]:
        for part in filter(is_unfinished_tool, message["parts"]):
            part.update(state="output-error", errorText=INTERRUPTED_TOOL_TEXT)
    for message in messages:
        for part in message["parts"]:
            if part.get("state") == "output-error":
                part.setdefault("input", {})
                part.pop("approval", None)  # It may be unanswered, which is invalid in this state.
    return [message for message in messages if any(map(_has_content, message["parts"]))]


def _has_content(part: Part) -> bool:
    return bool(part["type"] != "step-start" and part.get("text") != "")


def _user_message(sent: Message) -> Message:
    return pick(sent, "id", "role", "metadata", "parts")


def _user_ids(messages: list[Message]) -> list[str]:
    return [message["id"] for message in messages if message["role"] == "user"]


def _response_id(message: Message) -> Any:
    metadata = message.get("metadata")
    return metadata.get("responseId") if isinstance(metadata, dict) else None


def _require_current(is_current: object) -> None:
    if not is_current:
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)
