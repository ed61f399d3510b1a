"""The messages of a chat of Vercel's AI SDK, and the log records that change them, without I/O.

Each request of a page and each update by the backend is one record, with these fields:

- ``formatVersion``: The version of the format. A compaction record has it too.
- ``responseId``: The ID of the record. The response to a request extends the last message. An update has no response.
- ``isUpdate``: Whether the backend made the change. The stop of a failed answer is also an update, and so is the
  restoration of what a failed regeneration has removed.
- ``user``: The user who owns the last message from now on. An update has one only if it adds a question.
- ``isAttempt``: True if ``complete_answer`` has started the response. Other records omit it.
- ``result``: The message that the previous response has written. It is null if there is none or if it is large.
- ``retained``: The IDs of all responses so far that were too large to copy. Readers need their streams.
- ``messages``: The new and changed messages.
- ``keep`` and ``ids``: The conversation keeps its first ``keep`` messages, and continues with those in ``ids``.

A compaction record has the ``result`` and the ``terminal`` chunk of the newest response, and replaces that response's
stream. It repeats the ``responseId`` and ``retained`` of the previous record, because polls read only the last one.

In ``result`` and ``messages``, a part is null if the message's previous version has the same part at that position.
"""

import re
from collections import Counter
from typing import Any, NamedTuple, NotRequired, TypedDict

from durable_streams_client.ai.ai_sdk.interruptions import Message, Part
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk
from durable_streams_client.ai.chats.fields import get_object, get_text
from durable_streams_client.ai.chats.format_version import FORMAT_VERSION
from durable_streams_client.ai.chats.input import count_values
from durable_streams_client.ai.chats.json_validation import is_same
from durable_streams_client.ai.chats.members import is_own_response
from durable_streams_client.ai.chats.regeneration import append_regenerated, find_regenerated, has_output
from durable_streams_client.ai.chats.versions import select_removed

_CURSOR = re.compile(r"(\w+)\.([0-9]{1,9})")


class RecordHeader(TypedDict):
    """The fields of a record that do not depend on its messages."""

    responseId: str
    isUpdate: bool
    user: NotRequired[str]
    isAttempt: NotRequired[bool]


class _Change(NamedTuple):
    """The number of messages that a record has kept, and the IDs of the others."""

    keep: int
    old_ids: list[str]


class Restoration(NamedTuple):
    """The question of a regeneration that was undone, and its answer, which has failed and may have been stopped."""

    question_id: str
    answer: Message


class Transcript:
    """The conversation of a chat, and the messages that have left it. Callers must not modify the messages."""

    def __init__(self) -> None:
        self._ids: list[str] = []
        self._logged: dict[str, Message] = {}
        """The newest version of each message that the log has ever had, by ID."""
        self._removed: dict[str, list[Message]] = {}
        """The versions that were removed or replaced, by ID."""
        self._revoked_ids: set[str] = set()
        """The IDs of the messages that the backend has removed."""
        self._revoked_counts: dict[str, int] = {}
        """The number of removed versions that preceded a replacement by the backend, by ID."""
        self._used_approvals: dict[str, set[str]] = {}
        """The IDs of the approvals that the last response to each message has received."""
        self._users: dict[str, str] = {}
        """The user who owns each message, by ID."""
        self._attempt_counts: Counter[str] = Counter()
        self.requested_response_id = ""
        """The ID of the newest response that a page has requested, or an empty string."""
        self._ids_with_successor: set[str] = set()
        self._changes: list[_Change] = []
        self._stored: list[Chunk] = []
        """The records and the retained results. Only a request needs to count their values."""
        self.result: Message | None = None
        """The last message, with what the newest response has written so far. It is None after an update."""
        self.response_ids: list[str] = []
        self.retained_ids: list[str] = []
        self.compacted: dict[str, Chunk] = {}
        """The terminal chunk of each compacted response, by ID."""
        self.extended_message: Message | None = None
        """The message that the newest response extends, as it was at the start. It is None after an update."""
        self.regenerated: list[Message] = []
        """The messages that the last answer has replaced, if it is a regeneration."""
        self.restoration: Restoration | None = None
        """The regeneration that the newest record has undone."""

    @property
    def messages(self) -> list[Message]:
        """The conversation."""
        messages = [self._logged[message_id] for message_id in self._ids]
        return messages if self.result is None else [*messages[:-1], self.result]

    @property
    def last_answer(self) -> Message | None:
        """The last message of the conversation, if it is an answer."""
        messages = self.messages
        return messages[-1] if messages and messages[-1]["role"] == "assistant" else None

    @property
    def removed_messages(self) -> list[Message]:
        """The messages and versions that are no longer in the conversation."""
        removed = [message for versions in self._removed.values() for message in versions]
        return select_removed(removed, self.messages)

    @property
    def all_versions(self) -> list[Message]:
        """All versions of all messages, oldest first. It can have duplicates."""
        return [version for message_id in self._logged for version in reversed(self.find_versions(message_id))]

    @property
    def newest_id(self) -> str:
        """The ID of the newest response or update, or an empty string."""
        return self.response_ids[-1] if self.response_ids else ""

    def belongs_to(self, message: Message, user: str) -> bool:
        """Return whether a message belongs to a user. An answer belongs to the user of its last response."""
        return is_own_response(self._users.get(message["id"]), user)

    def count_attempts(self, answer: Message) -> int:
        """Return the number of responses that the backend has started for an answer."""
        return self._attempt_counts[answer["id"]]

    def has_had_successor(self, message: Message) -> bool:
        """Return whether another message has ever followed this one in the conversation."""
        return message["id"] in self._ids_with_successor

    def plan_restoration(self) -> list[Message] | None:
        """Return the conversation with what a regeneration has removed, if its answer has failed without output."""
        if all(map(is_empty_failure, self.regenerated)):
            return None
        answer = self.messages[-1]
        # The only update that keeps `regenerated` is the stop of a failed answer.
        has_failed = self.result is None or answer["metadata"]["responseStatus"] == "failed"
        if not has_failed or has_output([answer], "text"):
            return None
        return append_regenerated(self.messages[:-1], self.regenerated)

    def measure_result(self) -> int:
        """Return the number of bytes that ``result`` would add to the log."""
        if self.result is None:
            return 0
        return len(encode_chunk(_compress(self.result, self._logged[self.result["id"]])))

    def changes_after(self, after: str) -> dict[str, Any]:
        """Return what has changed since a page's previous load. An unknown cursor gets the whole conversation.

        Args:
            after: The cursor of that load: the ID of the newest record, and the number of complete messages.
        """
        messages = self.messages
        changes = self._changes
        keep = 0
        cursor = _CURSOR.fullmatch(after)
        if cursor and cursor[1] in self.response_ids:
            changes = changes[self.response_ids.index(cursor[1]) + 1 :]
            keep = min(int(cursor[2]), len(messages), *(change.keep for change in changes))
        old_ids = dict.fromkeys(message_id for change in changes for message_id in change.old_ids)
        current_ids = set(self._ids)
        is_streaming = self.result is not None and self.result["metadata"]["responseStatus"] == "streaming"
        complete_count = len(messages) - 1 if is_streaming else len(messages)
        return {
            "keep": keep,
            "messages": messages[keep:],
            "removedIds": [message_id for message_id in old_ids if message_id not in current_ids],
            "responseId": self.newest_id,
            "cursor": f"{self.newest_id}.{complete_count}",
        }

    def has_stored(self, message: Message) -> bool:
        """Return whether the conversation has ever had this version of a user's message."""
        return any(is_same(message, version) for version in self.find_versions(message["id"]))

    def find_versions(self, message_id: str) -> list[Message]:
        """Return the versions of a message, newest first."""
        newest = self.find(message_id)
        return [] if newest is None else [newest, *reversed(self._removed.get(message_id, []))]

    def has_used_approval(self, message: Message, call: Part) -> bool:
        """Return whether a call still has no result, although a response has received its approval."""
        return _is_approved(call) and get_text(call["approval"], "id") in self._used_approvals.get(message["id"], ())

    def find(self, message_id: str) -> Message | None:
        """Return the newest version of a message, even if it is not in the conversation."""
        if self.result is not None and self.result["id"] == message_id:
            return self.result
        return self._logged.get(message_id)

    def is_revoked(self, message: Message) -> bool:
        """Return whether the backend has removed a message, or has replaced this version of it."""
        if message["id"] in self._revoked_ids:
            return True
        revoked = self._removed.get(message["id"], [])[: self._revoked_counts.get(message["id"], 0)]
        return message != self.find(message["id"]) and message in revoked

    def encode(self, messages: list[Message], header: RecordHeader, *, retains_result: bool) -> bytes:
        """Return the record that makes ``messages`` the conversation."""
        return encode_chunk(self._to_record(messages, header, retains_result=retains_result))

    def count_values_with(self, messages: list[Message]) -> int:
        """Return the number of JSON values that the chat would store with ``messages`` as its conversation."""
        header = RecordHeader(responseId="", isUpdate=False)
        return count_values([*self._stored, self._to_record(messages, header, retains_result=False)])

    def _to_record(self, messages: list[Message], header: RecordHeader, *, retains_result: bool) -> Chunk:
        keep = 0
        for old, new in zip(self.messages, messages, strict=False):
            if not is_same(old, new):
                break
            keep += 1
        changed = [message for message in messages[keep:] if not is_same(message, self.find(message["id"]))]
        record = {
            "formatVersion": FORMAT_VERSION,
            **header,
            "result": None,
            "retained": self.retained_ids,
            "messages": [_compress(message, self.find(message["id"])) for message in changed],
            "keep": keep,
            "ids": [message["id"] for message in messages[keep:]],
        }
        if retains_result:
            record["retained"] = [*self.retained_ids, self.response_ids[-1]]
        elif self.result is not None:
            record["result"] = _compress(self.result, self._logged[self.result["id"]])
        return record

    def retains_result(self, record: Chunk) -> bool:
        """Return whether ``result`` must be read to the end of its response before ``record`` is applied."""
        return len(record["retained"]) > len(self.retained_ids)

    def apply(self, record: Chunk) -> None:
        """Apply the next record of the log."""
        self._stored.append(record)
        if "terminal" in record:
            self._store(record["result"])
            self.result = self._logged[record["result"]["id"]]
            self.compacted[record["responseId"]] = record["terminal"]
            return
        if self.result is not None and self.retains_result(record):
            self._stored.append(_compress(self.result, self._logged[self.result["id"]]))
        if result := self.result if self.retains_result(record) else record["result"]:
            self._store(result)
        self.result = None
        old_messages = [self._logged[message_id] for message_id in self._ids[record["keep"] :]]
        for message in record["messages"]:
            self._store(message)
        self._ids[record["keep"] :] = record["ids"]
        self._track_removals(old_messages, set(record["ids"]), is_update=record["isUpdate"])
        self._track_regeneration(old_messages, record)
        if "user" in record:
            self._users[self._ids[-1]] = record["user"]
        if record.get("isAttempt"):
            self._attempt_counts[self._ids[-1]] += 1
        elif not record["isUpdate"]:
            self.requested_response_id = record["responseId"]
        last_kept_index = max(record["keep"] - 1, 0)
        self._ids_with_successor.update(self._ids[last_kept_index:-1])
        self.retained_ids = record["retained"]
        self.response_ids.append(record["responseId"])
        self.extended_message = None if record["isUpdate"] else self._logged[self._ids[-1]]
        if self.extended_message is not None:
            approved = filter(_is_approved, self.extended_message["parts"])
            self._used_approvals[self.extended_message["id"]] = {get_text(part["approval"], "id") for part in approved}
        self._changes.append(_Change(record["keep"], [message["id"] for message in old_messages]))

    def _store(self, message: Message) -> None:
        parts = [
            self._logged[message["id"]]["parts"][index] if part is None else part
            for index, part in enumerate(message["parts"])
        ]
        self._logged[message["id"]] = {**message, "parts": parts}

    def _track_regeneration(self, old_messages: list[Message], record: Chunk) -> None:
        new_messages = [self._logged[message_id] for message_id in record["ids"]]
        self.restoration = None
        if len(old_messages) == len(new_messages) == 1 and old_messages[0]["id"] == new_messages[0]["id"]:
            is_continuation_or_stop = not record["isUpdate"] or _has_same_response(old_messages[0], new_messages[0])
            if not is_continuation_or_stop:
                self.regenerated = []
        elif record["isUpdate"]:
            replaces_empty_answer = len(old_messages) == 1 and not has_output(old_messages, "text")
            if replaces_empty_answer and self.regenerated and new_messages[-1:] == self.regenerated[-1:]:
                self.restoration = Restoration(self._ids[record["keep"] - 1], old_messages[0])
            self.regenerated = []
        elif all(message["id"] != new_messages[-1]["id"] for message in old_messages):
            self.regenerated = find_regenerated(old_messages, new_messages[:-1], self.regenerated, "text")
        else:  # A continuation has also changed another message.
            self.regenerated = []

    def _track_removals(self, old_messages: list[Message], new_ids: set[str], *, is_update: bool) -> None:
        self._revoked_ids -= new_ids
        for old in old_messages:
            message_id = old["id"]
            is_removed = message_id not in new_ids
            new = self._logged[message_id]
            # A request only adds to an assistant message, and a stop only sets its status. Neither loses anything.
            is_replaced = new is not old and (old["role"] == "user" or (is_update and not _has_same_response(old, new)))
            if not (is_removed or is_replaced):
                continue
            versions = self._removed.setdefault(message_id, [])
            if not versions or versions[-1] is not old:
                versions.append(old)
            if is_update and is_removed:
                self._revoked_ids.add(message_id)
            if is_update:
                self._revoked_counts[message_id] = len(versions)


def is_empty_failure(message: Message) -> bool:
    """Return whether a stored message is an answer that has failed before any output."""
    has_failed = message["role"] == "assistant" and get_object(message, "metadata").get("responseStatus") == "failed"
    return has_failed and not has_output([message], "text")


def _has_same_response(old: Message, new: Message) -> bool:
    """Return whether an answer has kept its response ID. An application's update always assigns a new one."""
    are_answers = old["role"] == new["role"] == "assistant"
    return bool(are_answers and old["metadata"]["responseId"] == new["metadata"]["responseId"])


def _is_approved(part: Part) -> bool:
    return part.get("state") == "approval-responded" and get_object(part, "approval").get("approved") is True


def encode_compaction(request: Chunk, initial: Message, result: Message, terminal: Chunk) -> bytes:
    """Return the compaction record of the response that has extended ``initial`` after the record ``request``."""
    record = {
        "formatVersion": FORMAT_VERSION,
        "responseId": request["responseId"],
        "retained": request["retained"],
        "result": _compress(result, initial),
        "terminal": terminal,
    }
    return encode_chunk(record)


def _compress(message: Message, previous: Message | None) -> Message:
    old_parts = dict(enumerate(previous["parts"])) if previous else {}
    parts = [None if is_same(part, old_parts.get(index)) else part for index, part in enumerate(message["parts"])]
    return {**message, "parts": parts}
