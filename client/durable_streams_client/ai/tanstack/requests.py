"""The events with which a page or the backend changes a chat. ``docs/reference/tanstack-ai.md`` has the rules."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from itertools import chain, takewhile
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text
from durable_streams_client.ai.chats.file_urls import FileUrlValidator
from durable_streams_client.ai.chats.input import require_capacity, validate_chat_value_count
from durable_streams_client.ai.chats.json_incremental import encode_json
from durable_streams_client.ai.chats.json_validation import validate_messages
from durable_streams_client.ai.chats.members import ForeignAnswerError, is_own_response
from durable_streams_client.ai.chats.references import resolve_references, validate_change
from durable_streams_client.ai.tanstack.events import MESSAGES_REPLACED, is_replacement
from durable_streams_client.ai.tanstack.input import (
    count_event_values,
    count_output_values,
    resolve_question,
    to_allowed_result,
    validate_output_files,
)
from durable_streams_client.ai.tanstack.messages import Message, MessageBuilder
from durable_streams_client.ai.tanstack.official_transport import encode_snapshot, needs_snapshot
from durable_streams_client.ai.tanstack.prompt import UNANSWERED_CALL_ERROR
from durable_streams_client.ai.tanstack.transcript import (
    Transcript,
    count_common_prefix,
    find_unanswered_calls,
    index_by_id,
    index_questions,
    iter_parts,
)
from durable_streams_client.ai.tanstack.unnamed_answers import describe_opening, restore_answer_id
from durable_streams_client.errors import ChatBusyError

_CONFLICT_TEXT = "the chat has changed since this page last read it; check its messages and try again"
_UNPROVEN_TEXT = (
    "the request lacks or changes stored messages; reload the page, or use chatConnection to remove messages"
)
_MAX_REQUEST_ID_LENGTH = 128
_MAX_APPENDED_MESSAGES = 10
"""TanStack AI copies its list for each text event, so it would take quadratic time in this number."""


def parse_request(body: Chunk) -> Chunk:
    """Return a page's request without its copies of stored content, which therefore cannot make it invalid.

    Raises:
        RequestError: The request is invalid.
    """
    if isinstance(body.get("messages"), list):
        body = {**body, "messages": list(map(_drop_stored_content, body["messages"]))}
    validate_change(body, _is_valid_message)
    _validate_resume(body.get("resume", []))
    request_id = body.get("runId", "")
    if not isinstance(request_id, str) or len(request_id) > _MAX_REQUEST_ID_LENGTH:
        raise RequestError(f'"runId" must be a string of at most {_MAX_REQUEST_ID_LENGTH} characters')
    return body


def find_new_messages(transcript: Transcript, events: Sequence[Chunk]) -> list[Message]:
    """Return the new or changed user messages that the result of ``plan_request`` stores."""
    builder = MessageBuilder()
    added: list[Message] = []
    for event in events:
        if is_replacement(event):
            added += [item for item in event["value"]["add"] if isinstance(item, dict)]
        else:
            builder.apply(event)
    versions = transcript.builder.index_versions()
    questions = index_questions([*added, *builder.messages])
    return [message for key, message in questions.items() if message != versions.get(key)]


def plan_update(transcript: Transcript, messages: list[Message]) -> list[Chunk]:
    """Return the events with which the backend replaces the conversation, or none if nothing changes.

    Raises:
        ValueError: A message is invalid.
    """
    stored = transcript.build_messages()
    if messages == stored:
        return []
    if messages:
        validate_messages(messages, _is_valid_backend_message)
    return _encode_update(transcript, stored, [repair_surrogates(_strip(message)) for message in messages])


def plan_undo(transcript: Transcript) -> list[Chunk]:
    """Return the events that undo the latest response, or none unless it is a regeneration that has failed early."""
    messages = transcript.plan_restoration()
    if messages is None:
        return []
    return _encode_update(transcript, transcript.build_messages(), list(map(repair_surrogates, messages)))


def _encode_update(transcript: Transcript, stored: list[Message], messages: list[Message]) -> list[Chunk]:
    events = [_encode_replacement(transcript, stored, messages, byBackend=True)]
    if transcript.may_have_official_pages:
        events.append(encode_snapshot(messages))
    return [*events, *_encode_interruptions(find_unanswered_calls(messages))]


def plan_request(
    transcript: Transcript,
    body: Mapping[str, Any],
    client_tools: Collection[str],
    user: str,
    file_origins: Iterable[str] = (),
) -> list[Chunk]:
    """Return the events that store what a request changes.

    Raises:
        RequestError: The request conflicts with a change that its page has not seen, or it has the result of a
            tool that is not in ``client_tools`` or a file URL that is not allowed, or the chat is full.
        ChatBusyError: Another member's response is in flight, or the awaited response is no longer the latest.
        ForeignAnswerError: The request would continue another member's answer without a decision.
    """
    is_own = is_own_response(transcript.answer_user, user)
    if transcript.open_items.response_id and not is_own:
        raise ChatBusyError
    awaited_id = get_text(body, "awaitedResponseId")
    if awaited_id and awaited_id != transcript.latest_response_id:
        raise ChatBusyError
    transcript.load_size.require_capacity()
    stored = transcript.build_messages()
    body = {**body, "messages": _list_sent_messages(transcript, body, stored)}
    sent = list(map(repair_surrogates, body["messages"]))
    restore_answer_id(transcript.builder, sent)
    last_response_id = _find_last_response_id(transcript, body)
    removed_ids = set(body.get("removedIds", ()))
    shown_ids = removed_ids | index_by_id(sent).keys()
    # An empty ID proves nothing: the page may still show a chat that was deleted.
    is_current = bool(last_response_id) and last_response_id == transcript.latest_response_id
    is_proven = "removedIds" in body and is_current and index_questions(stored).keys() <= shown_ids
    if sent[-1]["role"] == "user" and not body.get("resume"):
        if is_proven:
            messages = _add_missed_answers(stored, _resolve(transcript, sent), removed_ids, asked_id=sent[-1]["id"])
        else:
            messages = _apply_question(transcript, stored, sent, body)
        if not messages or messages[-1]["id"] != sent[-1]["id"]:  # The backend has removed the question.
            raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
        pending = {}
        results = []
    else:
        messages = _add_missed_answers(stored, _resolve(transcript, sent), removed_ids) if is_proven else stored
        pending = transcript.find_pending_calls()
        results = _accept_results(transcript, messages, sent, get_objects(body, "resume"), client_tools)
        _require_same_last_turn(stored, messages)
        if not is_own and _has_only_results(transcript.find_interrupts(), get_objects(body, "resume")):
            raise ForeignAnswerError
    all_versions = [*transcript.builder.removed, *stored]
    require_capacity(messages, all_versions)
    result_events = list(map(_encode_result, results))
    files = FileUrlValidator(file_origins, all_versions)
    for question in index_questions(messages).values():
        files.validate_question(question)
    validate_output_files(files, result_events, get_objects(body, "resume"))
    interrupted_ids = [call_id for call_id in find_unanswered_calls(messages) if call_id not in pending]
    events = list(_encode_interruptions(_find_shadowed_call_ids(stored, messages)))
    events += _encode_change(transcript, stored, messages, body)
    events += [*result_events, *_encode_interruptions(interrupted_ids)]
    # The response can store a payload as the result of a tool.
    payload_count = sum(count_output_values(entry.get("payload")) for entry in get_objects(body, "resume"))
    validate_chat_value_count(transcript.value_count + sum(map(count_event_values, events)) + payload_count)
    return events


def _has_only_results(interrupts: Mapping[str, Chunk], resume: Sequence[Chunk]) -> bool:
    """Return whether a valid continuation has no decision by its user."""
    answered = [interrupts[entry["interruptId"]] for entry in resume]
    return all(get_object(interrupt, "metadata").get("kind") == "client_tool" for interrupt in answered)


def _list_sent_messages(transcript: Transcript, body: Mapping[str, Any], stored: list[Message]) -> list[Message]:
    """Return all messages of a page. The tool results in a referenced answer are not the page's, so it has none."""
    after = get_text(body, "after")
    history = stored if after == transcript.latest_response_id else transcript.build_messages_before(after)
    known = [message if message["role"] == "user" else {**message, "parts": []} for message in history]
    sent = resolve_references(body, known)
    if sent is not None:
        return sent
    # The page shows a chat that was deleted, so only what follows its references can still apply.
    uploaded = list(takewhile(lambda item: not isinstance(item, str), reversed(body["messages"])))
    if not uploaded:
        raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
    return uploaded[::-1]


def _find_last_response_id(transcript: Transcript, body: Mapping[str, Any]) -> str | None:
    """Return the latest response that a request's page has seen, or None if the page names none."""
    # The official transport can send application data only.
    for fields in (body, get_object(body, "data")):
        if isinstance(response_id := fields.get("lastResponseId"), str):
            return response_id
    # Only pages send `data`. Any other caller has seen no response, so it can only add messages.
    return None if "data" in body else ""


def _resolve(transcript: Transcript, sent: Sequence[Message]) -> list[Message]:
    """Return the messages that a page has sent. Only the content of questions comes from the page."""
    versions: dict[str, list[Message]] = {}
    for version in reversed([*transcript.builder.removed, *transcript.builder.messages]):
        newer = versions.setdefault(version["id"], [])
        if not newer or newer[-1] is not version:
            newer.append(version)
    messages = []
    for message in sent:
        override = transcript.overrides.get(message["id"])
        if override is not None and override.replacement is None:
            continue
        if message["role"] != "user":
            if message["id"] in versions:
                messages.append(repair_surrogates(versions[message["id"]][0]))
            continue
        question = resolve_question(_strip(message), versions.get(message["id"], []))
        if override is not None and override.replacement and question["parts"] in override.withdrawn_parts:
            messages.append(override.replacement)
        else:
            messages.append(question)
    return messages


def _apply_question(
    transcript: Transcript, stored: list[Message], sent: Sequence[Message], body: Mapping[str, Any]
) -> list[Message]:
    """Return the conversation after a question whose page has not proved that it has shown every turn.

    New questions are appended. A page without ``chatConnection`` can also edit or regenerate a stored question,
    unless it is known to be stale.
    """
    versions = transcript.builder.index_versions()
    last_response_id = _find_last_response_id(transcript, body)
    if last_response_id is None:
        last_response_id = transcript.latest_response_id
    may_edit = "removedIds" not in body and last_response_id == transcript.latest_response_id
    last = sent[-1]
    if last["id"] not in versions:
        kept = stored
        # Unknown questions before the page's last answer were refused, or belong to a chat that no longer exists.
        questions = list(takewhile(lambda message: message["role"] == "user", reversed(sent)))
        added = [message for message in reversed(questions) if message["id"] not in versions]
    elif may_edit and last["id"] in index_questions(stored):
        kept = list(takewhile(lambda message: message["id"] != last["id"], stored))
        added = [last]
    else:
        raise RequestError(_CONFLICT_TEXT, HTTPStatus.CONFLICT)
    seen_questions = index_questions(transcript.build_messages_before(last_response_id))
    # Unless the page lists its removals, each absent question that it should have counts as removed.
    removed_ids = set(body.get("removedIds", seen_questions))
    if _has_changed(kept, seen_questions, _resolve(transcript, sent), removed_ids):
        raise RequestError(_UNPROVEN_TEXT if may_edit else _CONFLICT_TEXT, HTTPStatus.CONFLICT)
    return [*kept, *_resolve(transcript, added)]


def _encode_change(
    transcript: Transcript, stored: list[Message], messages: list[Message], body: Mapping[str, Any]
) -> list[Chunk]:
    versions = transcript.builder.index_versions()
    added = messages[len(stored) :]
    approvals = list(_find_decisions(transcript.find_interrupts(), get_objects(body, "resume")))
    is_append = (
        not approvals
        and len(added) <= _MAX_APPENDED_MESSAGES
        and messages[: len(stored)] == stored
        and all(message["id"] not in versions and _is_plain_text(message) for message in added)
    )
    if not approvals and needs_snapshot(body, messages, is_append=is_append):
        return [encode_snapshot(messages)]
    if is_append:
        return [event for message in added for event in _encode_text(message)]
    return [_encode_replacement(transcript, stored, messages, approvals=approvals)]


def _find_decisions(interrupts: Mapping[str, Chunk], resume: Sequence[Chunk]) -> Iterator[list[object]]:
    """Yield the ID and the decision of each approval that TanStack AI shows in its tool call."""
    for entry in resume:
        if get_object(interrupts[entry["interruptId"]], "metadata").get("kind") != "approval":
            continue
        match entry:
            case {"status": "resolved", "payload": bool(is_approved) | {"approved": bool(is_approved)}}:
                yield [entry["interruptId"], is_approved]
            case _:
                pass


def _encode_replacement(
    transcript: Transcript, stored: list[Message], messages: list[Message], **fields: object
) -> Chunk:
    keep = count_common_prefix(stored, messages)
    versions = transcript.builder.index_versions()
    added = [message["id"] if versions.get(message["id"]) == message else message for message in messages[keep:]]
    return {"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {"keep": keep, "add": added, **fields}}


def _accept_results(
    transcript: Transcript,
    messages: list[Message],
    sent: Sequence[Message],
    resume: Sequence[Chunk],
    client_tools: Collection[str],
) -> list[Chunk]:
    """Return the new tool results of a request that continues the latest response."""
    unanswered = find_unanswered_calls(messages)
    pending = {key: call for key, call in transcript.find_pending_calls().items() if key in unanswered}
    last_results = {get_text(part, "toolCallId"): part for part in iter_parts(sent, "tool-result")}
    results = [part for key, part in last_results.items() if key in pending]
    interrupts = transcript.find_interrupts()
    resumed_ids = {get_text(entry, "interruptId") for entry in resume}
    if not (results or resumed_ids) or not resumed_ids <= interrupts.keys():
        raise RequestError("the chat is not waiting for these tool results or approvals", HTTPStatus.CONFLICT)
    client_call_ids = {key for key in pending if unanswered[key].get("name") in client_tools}
    for entry in resume:
        # The agent would execute these arguments, while the chat shows the model's.
        has_arguments = get_object(entry, "payload").get("editedArgs") is not None
        call_id = get_text(interrupts[get_text(entry, "interruptId")], "toolCallId")
        if has_arguments and call_id not in client_call_ids:
            text = "an approval cannot change the arguments of a backend tool; send it without editedArgs"
            raise RequestError(text, HTTPStatus.FORBIDDEN)
    # A page adds an error to a call that its user has denied. The backend reports that for its own tools.
    results = [
        part
        for part in results
        if part["toolCallId"] in client_call_ids or not (resume and part.get("state") == "error")
    ]
    names = [unanswered[part["toolCallId"]].get("name") for part in results]
    for entry in resume:
        interrupt = interrupts[entry["interruptId"]]
        if _is_result(interrupt, get_object(entry, "payload")):
            names.append(interrupt["metadata"].get("toolName"))
    for name in names:
        if name not in client_tools:
            text = f'a page cannot supply the result of the tool "{name}", which is not in client_tools'
            raise RequestError(text, HTTPStatus.FORBIDDEN)
    return results


def _validate_resume(resume: Any) -> None:
    if not isinstance(resume, list) or not all(map(_is_resolution, resume)):
        raise RequestError('"resume" must be an array of objects, each with "interruptId" and "status"')
    if len({entry["interruptId"] for entry in resume}) < len(resume):
        raise RequestError('"resume" must answer each interrupt only once')


def _is_resolution(value: object) -> bool:
    match value:
        case {"interruptId": str(), "status": "resolved" | "cancelled"}:
            return True
        case _:
            return False


def _is_result(interrupt: Chunk, answer: Chunk) -> bool:
    """Return whether the answer to an interrupt supplies the result of its tool call."""
    kind = get_object(interrupt, "metadata").get("kind")
    # TanStack AI makes the payload of a denial the tool's result, including the fields that its schema lacks.
    has_denial_payload = kind == "approval" and answer.get("approved") is False and answer.get("payload") is not None
    return kind == "client_tool" or has_denial_payload


def _require_same_last_turn(stored: Sequence[Message], messages: Sequence[Message]) -> None:
    """Reject a continuation that moves a message into or out of the last turn, whose calls alone may run."""
    if _find_answer_ids(messages) != _find_answer_ids(stored).intersection(index_by_id(messages)):
        text = "tool results and approvals can continue only the answer to the last question"
        raise RequestError(text, HTTPStatus.CONFLICT)


def _find_answer_ids(messages: Sequence[Message]) -> set[str]:
    """Return the IDs of the messages after the last question."""
    return {message["id"] for message in takewhile(lambda message: message["role"] != "user", reversed(messages))}


def _drop_stored_content(message: object) -> object:
    match message:
        case {"id": key, "role": role, "parts": list(parts)} if role != "user":
            kept = [part for part in parts if isinstance(part, dict) and _is_used_part(part)]
            return {"id": key, "role": role, "parts": kept, "opening": describe_opening(parts)}
        case _:
            return message


def _is_used_part(part: Chunk) -> bool:
    """Return whether a part of a page's assistant message is a tool result or text, which the rules use."""
    return part.get("type") == "tool-result" or (part.get("type") == "text" and isinstance(part.get("content"), str))


def _is_valid_backend_message(message: Any) -> bool:
    return _is_valid_message(message) and message["role"] in ("user", "assistant", "system")


def _is_valid_message(message: object) -> bool:
    """Return whether a value has the shape of a TanStack AI message."""
    match message:
        case {"id": str(key), "role": str(role), "parts": list(parts), **fields} if key:
            return isinstance(fields.get("metadata"), dict | None) and all(_is_valid_part(part, role) for part in parts)
        case _:
            return False


def _is_valid_part(part: object, role: str) -> bool:
    match part:
        case {"type": "text", "content": str()}:
            return True
        case {"type": "tool-call", "id": str()} | {"type": "tool-result" | "thinking" | "subagent"}:
            return role != "user"
        case {"type": str(part_type)}:
            return part_type not in ("text", "tool-call")
        case _:
            return False


def _add_missed_answers(
    stored: Sequence[Message], shown: Sequence[Message], removed_ids: Collection[str], *, asked_id: str = ""
) -> list[Message]:
    """Return the conversation of a page that has shown every turn.

    An answer that the page has missed stays with its question, unless that is ``asked_id``, which gets a new answer.
    """
    # Each message of the page, followed by the messages that the page has missed after it.
    groups = {message["id"]: [message] for message in shown}
    leading: list[Message] = []
    group = leading
    keeps_answers = True
    for message in stored:
        key = message["id"]
        if message["role"] == "user":
            keeps_answers = key in groups and key != asked_id
        if key in groups:
            group = groups[key]
        elif keeps_answers and key not in removed_ids:
            group.append(message)
    return list(chain(leading, *groups.values()))


def _has_changed(
    kept: Sequence[Message], seen_questions: Mapping[str, Message], sent: Sequence[Message], removed_ids: set[str]
) -> bool:
    """Return whether a page has removed or edited one of the ``kept`` messages."""
    sent_by_id = index_by_id(sent)
    for message in kept:
        key = message["id"]
        if key not in sent_by_id:
            if key in removed_ids:
                return True
        elif key in seen_questions and sent_by_id[key]["parts"] not in (message["parts"], seen_questions[key]["parts"]):
            return True
    return False


def _strip(message: Message) -> Message:
    """Return a page's message without the fields that differ between pages, such as ``createdAt``."""
    return {key: message[key] for key in ("id", "role", "parts", "name", "metadata") if message.get(key) is not None}


def _is_plain_text(message: Message) -> bool:
    """Return whether AG-UI's text events can carry a whole message."""
    match message["parts"]:
        case [{"type": "text", "content": str(text), **other_fields}]:
            return bool(text) and not other_fields
        case _:
            return False


def _encode_text(message: Message) -> Iterator[Chunk]:
    fields: Chunk = {key: message[key] for key in ("role", "name", "metadata") if key in message}
    yield {"type": "TEXT_MESSAGE_START", "messageId": message["id"], **fields}
    yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": message["id"], "delta": message["parts"][0]["content"]}
    yield {"type": "TEXT_MESSAGE_END", "messageId": message["id"]}


def _find_shadowed_call_ids(stored: Sequence[Message], messages: Sequence[Message]) -> list[str]:
    """Return the IDs of the unanswered calls that a change puts before another call with the same ID.

    A result belongs to the last call with its ID, so these calls must end before the change.
    """
    unanswered = find_unanswered_calls(stored)
    calls = list(iter_parts(messages, "tool-call"))
    last_calls = {call["id"]: call for call in calls}
    shadowed = [call for call in calls if last_calls[call["id"]] != call]
    return [call["id"] for call in shadowed if unanswered.get(call["id"]) == call]


def _encode_interruptions(call_ids: Iterable[str]) -> Iterator[Chunk]:
    """Yield an error for each call, because providers reject a prompt in which a tool call has no result."""
    for call_id in call_ids:
        yield _encode_result({"toolCallId": call_id, "state": "error", "error": UNANSWERED_CALL_ERROR})


def _encode_result(part: Chunk) -> Chunk:
    call_id = part["toolCallId"]
    event = {"type": "TOOL_CALL_RESULT", "messageId": f"{call_id}-result", "toolCallId": call_id, "role": "tool"}
    if part.get("state") == "error":
        return {**event, "state": "output-error", "content": encode_json({"error": part.get("error")}).decode()}
    return {**event, **to_allowed_result(part)}
