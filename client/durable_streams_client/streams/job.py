"""The format of a job's stream, and the state that readers derive from it.

A job's stream is a JSON stream. An object with the key ``$attempt`` is a marker, a part of the log or wrapped output.
Any other message is output. ``client/js/connection/job.js`` implements the same rules. See
docs/reference/http.md#job-streams.
"""

import json
from collections.abc import AsyncGenerator
from dataclasses import dataclass, replace
from typing import Any

from durable_streams_client.streams.consumer import Consumer
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    START,
    HeadResult,
    JobInfo,
    JobStatus,
    Offset,
    Page,
    ReadBounds,
    derive_job,
    has_final_marker,
    is_json,
)

ATTEMPT_KEY = "$attempt"


@dataclass(frozen=True, slots=True)
class JobState(JobInfo):
    """The status and the messages of a job at one offset of its stream. Yielded by ``Stream.follow_job``."""

    messages: tuple[Any, ...] = ()
    """The output of the latest attempt that has started."""
    offset: Offset = START
    """The offset up to which the stream has been read."""


def build_marker(attempt: int, status: JobStatus, reason: str | None = None) -> dict[str, Any]:
    """Return the message that announces a new status."""
    marker = {ATTEMPT_KEY: attempt, "status": status}
    return marker if reason is None else {**marker, "reason": reason}


def parse_marker(marker: dict[str, Any]) -> JobInfo:
    """Return the status that a marker announces."""
    return JobInfo(marker["status"], marker[ATTEMPT_KEY], marker.get("reason"))


def is_marker(message: Any) -> bool:
    """Return whether a stored message announces a new status."""
    return has_attempt_key(message) and "status" in message


def escape_output(attempt: int, message: Any) -> Any:
    """Wrap output that readers could mistake for a marker."""
    return {ATTEMPT_KEY: attempt, "output": message} if has_attempt_key(message) else message


def has_attempt_key(message: Any) -> bool:
    """Return whether a message is anything other than plain output."""
    return isinstance(message, dict) and ATTEMPT_KEY in message


def consume(session: Session, stream: StreamHandle, offset: Offset, retry_timeout_s: float | None = None) -> Consumer:
    """Return a consumer of a job's stream."""
    return Consumer(session, stream, offset, 0, ReadBounds(), None, stream.path, retry_timeout_s)


async def head_job(session: Session, path: str) -> HeadResult:
    """Fetch the metadata of a job's stream. Raise ValueError if it is not a JSON stream."""
    head = await session.transport.head(path, session.timeout(None))
    if not is_json(head.content_type):
        raise ValueError(f"cannot follow the job {path!r}: it is a {head.content_type} stream, not a JSON stream")
    return head


async def find_attempt_start(session: Session, path: str, head: HeadResult) -> Offset:
    """Return the offset at which the latest attempt starts, or ``START`` if the server does not know it."""
    if not head.job_marker_json:
        return START
    marker = json.loads(head.job_marker_json)
    offset: Offset = marker["startOffset"]
    if marker["status"] == "running":
        return offset
    # The copy of a trimmed job has no ``running`` marker. The server then reports the offset of the last marker.
    page = await session.transport.read(path, offset, 0, session.timeout(None), ReadBounds(limit=1))
    is_last_marker = any(is_marker(message) and message["status"] != "running" for message in page.json()[:1])
    return START if is_last_marker else offset


async def fetch_final_status(session: Session, path: str, last: JobInfo) -> JobInfo:
    """Return the status of a job that has ended, and whose last marker has announced ``last``."""
    if has_final_marker(last):
        return last
    return derive_job(last, closed=True, lease_expired=(await head_job(session, path)).lease_expired)


async def follow_job(session: Session, stream: StreamHandle, state: JobState | None) -> AsyncGenerator[JobState]:
    """Yield the states of a job. See ``Stream.follow_job``."""
    tail = START
    if state is None:
        head = await head_job(session, stream.path)
        tail = head.offset
        state = JobState(offset=await find_attempt_start(session, stream.path, head))
    elif has_final_marker(state):
        return
    async with consume(session, stream, state.offset) as pages:
        async for page in pages:
            state = _apply_page(state, page)
            yield state
            if has_final_marker(state) and state.offset >= tail:
                return
    final = await fetch_final_status(session, stream.path, state)
    if final.status != state.status:
        yield replace(state, status=final.status, attempt=final.attempt, reason=final.reason)


def _apply_page(state: JobState, page: Page) -> JobState:
    job: JobInfo = state
    messages = list(state.messages)
    for message in page.json():
        if is_marker(message):
            job = parse_marker(message)
            if job.status == "running":
                messages.clear()
        elif not has_attempt_key(message):
            messages.append(message)
        elif "output" in message:
            messages.append(message["output"])
    return JobState(job.status, job.attempt, job.reason, tuple(messages), page.next_offset)
