"""The decision whether the backend may start or continue the answer to a question, without I/O.

The decision depends only on the stored chat, and the commit repeats it. Concurrent and repeated calls therefore agree.
"""

from dataclasses import dataclass
from typing import Any, Literal, cast

from durable_streams_client.ai.ai_sdk.interruptions import Message
from durable_streams_client.ai.ai_sdk.transcript import Transcript

MAX_DIRECT_ATTEMPTS = 3
"""The bound on an answer's attempts for ``complete_answer``. It is small, because each attempt calls the model."""

CompletionStatus = Literal["finished", "stopped", "missing", "removed", "superseded", "foreign", "exhausted"]
AnswerStatus = CompletionStatus | Literal["streaming"]
AnswerState = AnswerStatus | Literal["startable"]


@dataclass(frozen=True)
class Completion:
    """The result of ``AiSdkChats.complete_answer``. No status is a reason to retry.

    Attributes:
        status: ``finished`` if the answer is complete, or waits for an approval or a client tool. ``stopped`` if
            someone has stopped it. ``missing`` if the chat was deleted or has never had the question. ``removed`` if
            the question or its answer was removed. ``superseded`` if another turn follows. ``foreign`` if the answer
            belongs to another user. ``exhausted`` if it has failed and has no attempt left.
        message: The stored answer if the status is ``finished`` or ``stopped``, and otherwise None.
    """

    status: CompletionStatus
    message: dict[str, Any] | None = None


def find_answer_state(transcript: Transcript, question_id: str, user: str, max_attempts: int) -> AnswerState:
    """Return the state of a question's answer. It is ``startable`` if the backend may start or continue it."""
    question = transcript.find(question_id)
    if question is None or question["role"] != "user":
        return "missing"
    ids = [message["id"] for message in transcript.messages]
    if question_id not in ids:
        return "removed"
    restoration = transcript.restoration
    if restoration is not None and restoration.question_id == question_id:
        # The backend that has undone the regeneration cannot know of a job in the application's own queue.
        state = _find_state_of(transcript, restoration.answer, user, max_attempts)
        return "removed" if state == "stopped" else state
    answer = transcript.last_answer
    later_ids = ids[ids.index(question_id) + 1 :]
    if later_ids != ([answer["id"]] if answer else []):
        return "superseded"
    if answer is not None:
        return _find_state_of(transcript, answer, user, max_attempts)
    if not transcript.belongs_to(question, user):
        return "foreign"
    return "removed" if transcript.has_had_successor(question) else "startable"


def _find_state_of(transcript: Transcript, answer: Message, user: str, max_attempts: int) -> AnswerState:
    if not transcript.belongs_to(answer, user):
        return "foreign"
    status = answer["metadata"]["responseStatus"]
    if status == "failed":
        return "startable" if transcript.count_attempts(answer) < max_attempts else "exhausted"
    return cast("AnswerState", status)


def stop_failed_answer(transcript: Transcript, response_id: str) -> list[Message]:
    """Return the conversation with its last answer marked as stopped, if that has failed in this response."""
    answer = transcript.last_answer
    if answer is None:
        return transcript.messages
    metadata = answer["metadata"]
    if metadata["responseId"] != response_id or metadata["responseStatus"] != "failed":
        return transcript.messages
    return [*transcript.messages[:-1], {**answer, "metadata": {**metadata, "responseStatus": "stopped"}}]
