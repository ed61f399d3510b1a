"""The format of a job's stream, and the state that readers derive from it. Performs no I/O.

A job's stream is a JSON stream. An object with the key ``$attempt`` is a marker, and any other message is output.
``followJob`` in ``client/js/connection/job.js`` implements the same rules. See docs/reference/http.md#job-streams.
"""

from dataclasses import dataclass
from typing import Any, Literal

from durable_streams_client.types import START, Offset, Page

ATTEMPT_KEY = "$attempt"

JobStatus = Literal["pending", "running", "interrupted", "completed", "failed", "cancelled"]


@dataclass(frozen=True, slots=True)
class JobState:
    """The status and the output of a job at one offset of its stream. Yielded by ``Stream.follow_job``."""

    status: JobStatus = "pending"
    """``pending``, ``running`` or ``interrupted``, and finally ``completed``, ``failed`` or ``cancelled``.

    A job is ``interrupted`` while it waits for a retry.
    """
    attempt: int = 0
    """The number of the latest attempt, or 0 before the first one."""
    messages: tuple[Any, ...] = ()
    """The output of the latest attempt that has started."""
    offset: Offset = START
    """The offset up to which the stream has been read."""


def build_marker(attempt: int, status: JobStatus) -> dict[str, Any]:
    """Return the message that announces a new status."""
    return {ATTEMPT_KEY: attempt, "status": status}


def is_marker(message: Any) -> bool:
    """Return whether a stored message announces a new status."""
    return _has_attempt_key(message) and "status" in message


def escape_output(attempt: int, message: Any) -> Any:
    """Wrap output that readers could mistake for a marker."""
    return {ATTEMPT_KEY: attempt, "output": message} if _has_attempt_key(message) else message


def apply_page(state: JobState, page: Page) -> JobState:
    """Return the state after the next page of the stream."""
    status = state.status
    attempt = state.attempt
    messages = list(state.messages)
    for message in page.json():
        if is_marker(message):
            status = message["status"]
            attempt = message[ATTEMPT_KEY]
            if status == "running":
                messages.clear()
        elif _has_attempt_key(message):
            messages.append(message.get("output"))
        else:
            messages.append(message)
    return JobState(status, attempt, tuple(messages), page.next_offset)


def _has_attempt_key(message: Any) -> bool:
    return isinstance(message, dict) and ATTEMPT_KEY in message
