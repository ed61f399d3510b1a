"""The effect of a request of Vercel's AI SDK or of an update by the backend on the stored messages, without I/O.

A request describes the conversation that the page shows, which becomes the stored one. It may be stale or forged, so it
supplies only the order of the messages, the user's messages, and the answers to pending tool calls. It may remove the
messages in its ``removedIds`` if its ``lastResponseId`` proves that the page has shown the whole chat. Without that
proof, it may remove only the message that it edits or regenerates, and the later ones.
"""

from collections.abc import Container, Iterable
from copy import deepcopy
from http import HTTPStatus
from itertools import pairwise
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.ai_sdk.interruptions import (
    INTERRUPTED_TOOL_TEXT,
    Message,
    Part,
    add_continuation_requests,
    is_pending_tool,
    is_tool,
    repair_messages,
)
from durable_streams_client.ai.ai_sdk.messages import TERMINAL_STATUSES, pick, tool_name
from durable_streams_client.ai.ai_sdk.transcript import Transcript
from durable_streams_client.ai.chats.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.fields import get_object, get_text
from durable_streams_client.ai.chats.file_urls import FileUrlValidator
from durable_streams_client.ai.chats.input import (
    DENIAL_PREFIX,
    pick_allowed,
    pick_metadata,
    require_capacity,
    validate_chat_value_count,
)
from durable_streams_client.ai.chats.json_validation import is_same, validate_messages
from durable_streams_client.ai.chats.members import ForeignAnswerError
from durable_streams_client.ai.chats.references import resolve_references, validate_change
from durable_streams_client.ai.chats.regeneration import has_output
from durable_streams_client.ai.chats.turns import add_missing_replies

STALE_TEXT = "The chat was changed in another tab. Reload the page and try again."
UNSHOWN_TEXT = (
    "The chat has messages that this page does not show. Reload the page and try again. "
    "To remove messages or switch branches, the page must use createChat."
)
REVOKED_TEXT = "A message on this page has been removed or replaced. Reload the page and try again."
_RESERVED_PART_TYPES = (
    "data-capability-load-delta",
    "data-compaction",
    "data-enqueued-messages",
    "data-model-settings-delta",
    "data-tool-availability-delta",
)
"""pydantic-ai reads the state of its agent from these parts."""


def parse_request(body: Chunk) -> Chunk:
    """Return a request of the AI SDK, with a lone ``message`` as its ``messages``.

    Raises:
        RequestError: The request is invalid.
    """
    if "message" in body:
        body = {"messages": [body["message"]], **body}
    validate_change(body, _is_message)
    for name in ("messageId", "answerId", "lastResponseId"):
        if not isinstance(body.get(name), str | None):
            raise RequestError(f'"{name}" must be a string')
    return body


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


def apply_request(
    transcript: Transcript,
    body: Chunk,
    response_id: str,
    client_tools: Container[str],
    user: str,
    file_origins: Iterable[str] = (),
) -> list[Message]:
    """Return the messages after a valid request. The last one is the assistant message that the response extends.

    Args:
        transcript: The stored chat.
        body: The request.
        response_id: The ID of the new response.
        client_tools: The names of the tools whose results the page may supply.
        user: The user who has sent the request.
        file_origins: The origins of the file URLs that the page may supply.

    Raises:
        RequestError: The request is based on an outdated copy of the chat, or supplies what only the backend may.
    """
    has_proof = body.get("lastResponseId") is not None
    if has_proof:
        _require_current(body["lastResponseId"] == transcript.newest_id)
    shown = resolve_references(body, transcript.messages)
    if shown is None:
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)
    earlier = [message for message in shown[:-1] if not _is_undone_answer(transcript, message)]
    body = {**body, "messages": [*earlier, shown[-1]]}
    files = FileUrlValidator(file_origins, transcript.all_versions)
    resolved = (_resolve(transcript, sent, client_tools, files) for sent in body["messages"])
    messages = [message for message in resolved if message is not None]
    if _has_only_last_message(body):
        messages = [*_find_messages_before(transcript, body["messages"][0]["id"]), *messages]
    is_regeneration = body.get("trigger") == "regenerate-message"
    if not is_regeneration:
        _require_last_message_as_target(body)
    if body["messages"][-1]["role"] == "assistant" and not is_regeneration:
        _validate_continuation(transcript, body, client_tools)
        answer = _end_used_approvals(transcript, messages.pop(), client_tools)
        if not has_proof:
            _require_current([message["id"] for message in transcript.messages[-1:]] == [answer["id"]])
            messages = transcript.messages[:-1]
        _authorize_continuation(transcript, answer, user)
    else:
        if not has_proof:
            kept = transcript.messages[: _find_first_replaced(transcript, body)]
            messages = _with_missed_answers(messages, kept)
            _require_kept(messages, kept)
        answer = {"id": _choose_answer_id(transcript, body), "role": "assistant", "metadata": {}, "parts": []}
    if has_proof:
        _require_listed_removals(transcript.messages, [*messages, answer], body.get("removedIds", []))
    require_capacity(messages, transcript.all_versions)
    validate_chat_value_count(transcript.count_values_with([*messages, answer]))
    return [*messages, _start_streaming(answer, response_id)]


def _start_streaming(answer: Message, response_id: str) -> Message:
    return {**answer, "metadata": {**answer["metadata"], "responseId": response_id, "responseStatus": "streaming"}}


def find_new_messages(transcript: Transcript, conversation: list[Message]) -> list[Message]:
    """Return copies of the user messages in a conversation that the chat has never stored.

    A transcript forgets no version, so a commit that is retried after a concurrent change has no further such messages.
    """
    questions = (message for message in conversation if message["role"] == "user")
    return copy_messages([message for message in questions if not transcript.has_stored(message)])


def _is_undone_answer(transcript: Transcript, sent: Message) -> bool:
    """Return whether the backend has removed an answer without output. A plain page keeps sending it."""
    stored = transcript.find(sent["id"])
    if stored is None or stored["role"] != "assistant":
        return False
    return transcript.is_revoked(sent) and not has_output([stored], "text")


def _has_only_last_message(body: Chunk) -> bool:
    """Return whether a request omits the earlier messages, as Vercel's guides do with ``prepareSendMessagesRequest``.

    A page that has cleared its chat also sends one message, but the default request always has a ``trigger``.
    """
    return len(body["messages"]) == 1 and ("trigger" not in body or body.get("message") == body["messages"][0])


def _find_messages_before(transcript: Transcript, message_id: str) -> list[Message]:
    """Return the conversation before a message, or all of it if the message is new."""
    messages = transcript.messages
    if transcript.find(message_id) is None:
        return messages
    ids = [message["id"] for message in messages]
    _require_current(message_id in ids)
    return messages[: ids.index(message_id)]


def append_question(transcript: Transcript, question: Message) -> list[Message]:
    """Return the conversation with a new question from the backend.

    Raises:
        RequestError: The question is invalid, its ID is in use, or the chat is full.
    """
    validate_messages([question], _is_message)
    if transcript.find(question["id"]) is not None:
        raise RequestError(f'cannot add question "{question["id"]}": the chat has another message with this ID')
    messages = [*transcript.messages, question]
    require_capacity(messages, transcript.all_versions)
    validate_chat_value_count(transcript.count_values_with(messages))
    return messages


def apply_attempt(transcript: Transcript, question_id: str, response_id: str, user: str) -> list[Message]:
    """Return the messages with which the backend starts or continues a question's ``startable`` answer."""
    restoration = transcript.restoration
    if restoration is not None and restoration.question_id == question_id:
        kept = [*_find_messages_before(transcript, question_id), transcript.find_versions(question_id)[0]]
        return [*kept, _start_streaming(restoration.answer, response_id)]
    # A page that shows the whole chat would send this request.
    request = {"messages": transcript.messages, "lastResponseId": transcript.newest_id, "trigger": "submit-message"}
    return apply_request(transcript, request, response_id, (), user)


def apply_update(transcript: Transcript, updated: list[Message], update_id: str) -> list[Message]:
    """Return the messages to store for the result of the backend's update function.

    Raises:
        ValueError: The result is not a list of messages that pages can load and send back.
    """
    if updated != []:
        validate_messages(updated, _is_message)
    messages = []
    for message in copy_messages(updated):
        stored = transcript.find(message["id"])
        if stored is not None and is_same(message, repair_surrogates(stored)):
            messages.append(stored)
            continue
        if message["role"] == "assistant":
            _validate_assistant_message(message)
            # With a new response ID, a page's answer to the old version of a tool call does not apply to the new one.
            metadata = message["metadata"] = {**(message.get("metadata") or {}), "responseId": update_id}
            if metadata.get("responseStatus") not in TERMINAL_STATUSES.values():
                metadata["responseStatus"] = "finished"
        messages.append(message)
    return messages


def _validate_assistant_message(message: Message) -> None:
    if not isinstance(message.get("metadata"), dict | None):
        raise RequestError(f'the metadata of assistant message "{message["id"]}" must be an object')
    for part in message["parts"]:
        if not _is_replayable(part):
            text = f'a "{part["type"]}" part of message "{message["id"]}" lacks a field that the AI SDK needs'
            raise RequestError(text)


def _is_replayable(part: Part) -> bool:
    if part["type"] in ("text", "reasoning"):
        return isinstance(part.get("text"), str)
    if not is_tool(part):
        return True
    required = ["toolCallId", "state", "toolName"] if part["type"] == "dynamic-tool" else ["toolCallId", "state"]
    if not all(isinstance(part.get(name), str) for name in required):
        return False
    if "approval" in part or part["state"].startswith("approval-"):
        return isinstance(get_object(part, "approval").get("id"), str)
    return True


def _resolve(
    transcript: Transcript, sent: Message, client_tools: Container[str], files: FileUrlValidator
) -> Message | None:
    """Return the message to store for a page's message, or None if the page has made it up, such as a greeting."""
    stored = transcript.find(sent["id"])
    question = _resolve_question(transcript, sent) if sent["role"] == "user" else None
    if transcript.is_revoked(question or sent):
        raise RequestError(REVOKED_TEXT, HTTPStatus.CONFLICT)
    if stored is not None and stored["role"] != sent["role"]:
        raise RequestError(f'the role of message "{sent["id"]}" must be "{stored["role"]}"')
    if question is not None:
        files.validate_question(question)
        return question
    if stored is None and _response_id(sent) is not None:  # The chat has been deleted or has expired.
        raise RequestError(REVOKED_TEXT, HTTPStatus.CONFLICT)
    if stored is None or _response_id(sent) != _response_id(stored):
        return stored
    message = {**stored, "parts": [deepcopy(part) if is_pending_tool(part) else part for part in stored["parts"]]}
    for part, answer in _pending_calls(message, sent):
        _merge_answer(part, answer, client_tools, files)
    return message


def _resolve_question(transcript: Transcript, sent: Message) -> Message:
    """Return the message to store for a page's question. An echo of a stored version keeps all of its fields."""
    question = repair_surrogates(_to_allowed_question(sent))
    for version in transcript.find_versions(sent["id"]):
        if is_same(_to_allowed_question(version), question):
            return version
    for part in question["parts"]:
        if part["type"] in _RESERVED_PART_TYPES:
            raise RequestError(f'a page cannot supply a "{part["type"]}" part')
    return question


def _to_allowed_question(message: Message) -> Message:
    parts = list(map(_to_allowed_part, message["parts"]))
    return {"id": message["id"], "role": message["role"], "parts": parts, **pick_metadata(message)}


def _to_allowed_part(part: Part) -> Part:
    if part["type"] == "text":
        return pick_allowed(part, ("type", "text"))
    if part["type"] == "file":
        return pick_allowed(part, ("type", "mediaType", "filename", "url"))
    return pick_allowed(part, ("type", "id"), ("data",))


def _end_used_approvals(transcript: Transcript, answer: Message, client_tools: Container[str]) -> Message:
    """End each call of a backend tool that an earlier response may have executed without storing its result."""
    stored = transcript.find_versions(answer["id"])[0]
    parts = list(answer["parts"])
    for index, part in enumerate(stored["parts"]):
        is_backend_call = is_tool(part) and not part.get("providerExecuted") and tool_name(part) not in client_tools
        if is_backend_call and transcript.has_used_approval(stored, part):
            parts[index] = {**part, "state": "output-error", "errorText": INTERRUPTED_TOOL_TEXT}
    return {**answer, "parts": parts}


def _find_first_replaced(transcript: Transcript, body: Chunk) -> int:
    """Return the index of the stored message that a request edits or regenerates, or else the number of messages."""
    stored = transcript.messages
    ids = [message["id"] for message in stored]
    if body.get("messageId") in ids:
        return ids.index(body["messageId"])
    last = body["messages"][-1]
    if last["id"] not in ids:
        return len(stored)
    last_index = ids.index(last["id"])
    if last["role"] == "user" and not transcript.has_stored(_resolve_question(transcript, last)):
        return last_index
    # `regenerate()` names no message, and means the last answer.
    precedes_last_answer = last_index == len(stored) - 2 and stored[-1]["role"] == "assistant"
    return last_index + 1 if precedes_last_answer and not body.get("messageId") else len(stored)


def _with_missed_answers(messages: list[Message], stored: list[Message]) -> list[Message]:
    """Add the stored answer to each question that a page shows without one, for example after a network error."""
    sent_ids = {message["id"] for message in messages}
    missed_answers = {
        message["id"]: successor
        for message, successor in pairwise(stored)
        if successor["role"] == "assistant" and successor["id"] not in sent_ids
    }
    completed = messages[:1]
    for previous, message in pairwise(messages):
        if previous["role"] == message["role"] == "user" and previous["id"] in missed_answers:
            completed.append(missed_answers[previous["id"]])
        completed.append(message)
    return completed


def _require_kept(messages: list[Message], kept: list[Message]) -> None:
    """Reject a request that would remove, replace or reorder any of the messages in ``kept``."""
    kept_ids = {message["id"] for message in kept}
    copies = (message for message in messages if message["id"] in kept_ids)
    for message in kept:
        copy = next(copies, {})
        is_kept = is_same(message, copy) if message["role"] == "user" else message["id"] == copy.get("id")
        if not is_kept:
            raise RequestError(UNSHOWN_TEXT, HTTPStatus.CONFLICT)


def _require_listed_removals(stored: list[Message], messages: list[Message], removed_ids: list[str]) -> None:
    """Reject a request that omits a stored message without listing it as removed."""
    listed_ids = {message["id"] for message in messages}.union(removed_ids)
    if not all(message["id"] in listed_ids for message in stored):
        raise RequestError(UNSHOWN_TEXT, HTTPStatus.CONFLICT)


def _require_last_message_as_target(body: Chunk) -> None:
    """Reject a request that names an earlier answer, because the page would add the new response to that message.

    Version 7 of the AI SDK sends such a request if a later turn has followed an approval.
    """
    for message in body["messages"][:-1]:
        if message["role"] == "assistant" and message["id"] == body.get("messageId"):
            raise RequestError("Only the newest message can be continued.", HTTPStatus.CONFLICT)


def _validate_continuation(transcript: Transcript, body: Chunk, client_tools: Container[str]) -> None:
    sent = body["messages"][-1]
    stored = transcript.find(sent["id"])
    if stored is None or _response_id(sent) != _response_id(stored):
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)
    _require_current(stored["metadata"]["responseStatus"] != "streaming")
    for part, answer in _pending_calls(stored, sent):
        if answer.get("state") in ("output-available", "output-error") and tool_name(part) not in client_tools:
            text = f'a page cannot supply the result of the tool "{tool_name(part)}", which is not in client_tools'
            raise RequestError(text, HTTPStatus.FORBIDDEN)


def _authorize_continuation(transcript: Transcript, answer: Message, user: str) -> None:
    """Reject the continuation of another member's answer, unless it follows a failure or decides an approval."""
    stored = transcript.find_versions(answer["id"])[0]
    if transcript.belongs_to(stored, user) or stored["metadata"]["responseStatus"] == "failed":
        return
    if _count_pending_approvals(answer) == _count_pending_approvals(stored):
        raise ForeignAnswerError


def _count_pending_approvals(answer: Message) -> int:
    return sum(call["state"] == "approval-requested" for call in filter(is_tool, answer["parts"]))


def _choose_answer_id(transcript: Transcript, body: Chunk) -> str:
    """Return an unused ID. Frontends keep a replaced answer as a branch only if the new one has another ID."""
    proposed = body.get("answerId")
    if proposed and transcript.find(proposed) is None and all(sent["id"] != proposed for sent in body["messages"]):
        return str(proposed)
    return uuid4().hex


def _pending_calls(stored: Message, sent: Message) -> list[tuple[Part, Part]]:
    """Return each unfinished tool call of a stored message with the page's copy of it."""
    answers = {str(part.get("toolCallId")): part for part in filter(is_tool, sent["parts"])}
    return [(part, answers.get(str(part["toolCallId"]), {})) for part in filter(is_pending_tool, stored["parts"])]


def _merge_answer(part: Part, answer: Part, client_tools: Container[str], files: FileUrlValidator) -> None:
    """Copy the page's approval and result to a stored call that waits for them."""
    approval = answer.get("approval")
    if part["state"] == "approval-requested" and isinstance(approval, dict) and "approved" in approval:
        reason = pick(approval, "reason") if isinstance(approval.get("reason"), str) else {}
        part["approval"].update(reason, approved=approval["approved"] is True)
        part["state"] = "approval-responded"
    if tool_name(part) not in client_tools or part.get("providerExecuted"):
        return
    if "approval" in part and not part["approval"].get("approved"):
        return
    if answer.get("state") == "output-available":
        files.validate_output(answer.get("output"))
        part.update(state="output-available", output=answer.get("output"))
    elif answer.get("state") == "output-error":
        part.update(state="output-error", errorText=get_text(answer, "errorText"))


def copy_messages(messages: list[Message]) -> list[Message]:
    """Return copies that can be modified and encoded as UTF-8."""
    # A thread holds the GIL for the whole of a JSON call, so each message gets its own.
    return [repair_surrogates(message) for message in messages]


def model_messages(messages: list[Message]) -> list[Message]:
    """Return the messages for the model."""
    copies = copy_messages(messages)
    for message in copies:
        for call in filter(is_tool, message["parts"]):
            _label_reason(call)
    return add_missing_replies(add_continuation_requests(repair_messages(copies)), "text")


def _label_reason(call: Part) -> None:
    """Keep a page's reason from passing for a result. Frameworks make it the whole result of a denied call."""
    approval = call.get("approval", {})
    # The backend can still deny a call that the page has approved.
    reason = approval.pop("reason", None)
    if reason is not None and not approval.get("approved"):
        approval["reason"] = f"{DENIAL_PREFIX}{reason}"


def _response_id(message: Message) -> Any:
    metadata = message.get("metadata")
    return metadata.get("responseId") if message["role"] == "assistant" and isinstance(metadata, dict) else None


def _require_current(is_current: object) -> None:
    if not is_current:
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)
