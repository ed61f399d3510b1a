"""The log of a job's attempt: its messages, and the reads of its last lines.

``client/js/connection/job-log.js`` implements the same reads.
"""

import base64
import codecs
import json
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

from durable_streams_client._internal.encoding import SerializedJson
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.streams.job import (
    ATTEMPT_KEY,
    consume,
    fetch_final_status,
    find_attempt_start,
    has_attempt_key,
    head_job,
    is_marker,
    parse_marker,
)
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    START,
    HeadResult,
    JobInfo,
    Offset,
    Page,
    ReadBounds,
    derive_job,
    has_final_marker,
)

PART_BYTES = 15 * 1024
"""The most log data in one message."""
PAGE_BYTES = 64 * 1024
"""The size of one backward read, and of an attempt's batches."""
PAGE_MESSAGES = 10_000
MAX_SCAN_BYTES = 1024 * 1024
"""The amount of the stream after which a search for lines stops."""
_ESCAPES = {byte: json.dumps(chr(byte))[1:-1].encode() for byte in (*b'\\"', *range(0x20))}
"""The JSON escape of each byte that needs one. The backslash is first, because all escapes contain one."""
_PLAIN_BYTES = bytes(byte for byte in range(256) if byte not in _ESCAPES)


@dataclass(frozen=True, slots=True)
class LogCursor:
    """An opaque position in a log, for ``Stream.read_log``."""

    offset: Offset | None
    """The offset before which the attempt has more messages, or None if it has none."""
    data: bytes = b""
    """The part of the log between ``offset`` and the position."""


@dataclass(frozen=True, slots=True)
class LogPage:
    """Consecutive lines of a log. Returned by ``Stream.read_log``."""

    data: bytes
    """The bytes as they were written."""
    text: str
    """The data as UTF-8, with U+FFFD for invalid bytes. No character is split between two pages."""
    earlier: LogCursor | None
    """The position from which to read earlier lines, or None at the start of the attempt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogUpdate(JobInfo):
    """The status of a job, and the next part of its log. Yielded by ``Stream.follow_log``."""

    data: bytes
    """The new bytes, as they were written. Empty if only the status has changed."""
    text: str
    """The new characters, with U+FFFD for invalid UTF-8. A split character follows when it is complete."""
    reset: bool
    """Whether this update replaces all earlier ones: it is the first one, or another attempt has started."""
    earlier: LogCursor | None = None
    """In the first update, the position from which ``Stream.read_log`` reads the omitted lines, if there are any."""


def encode_log_messages(attempt: int, data: bytes) -> list[SerializedJson]:
    """Return the messages that hold a part of a log. They use base64 only for data that is not valid UTF-8."""
    data = bytes(memoryview(data))  # `bytes` alone would also accept a number.
    messages = []
    start = 0
    while start < len(data):
        end = start + PART_BYTES
        if end < len(data):  # Cut between two characters.
            end -= 3
            end += _find_first_character(data[end : end + 3])
        field = _encode_field(data[start:end])
        messages.append(SerializedJson(b'{"%b":%d,%b}' % (ATTEMPT_KEY.encode(), attempt, field)))
        start = end
    return messages


def _encode_field(part: bytes) -> bytes:
    """Return the JSON member for a part of a log. Escaping the bytes takes a third of the time of ``json.dumps``."""
    try:
        part.decode()
    except UnicodeDecodeError:
        return b'"base64":"%b"' % base64.b64encode(part)
    special = part.translate(None, _PLAIN_BYTES)
    for byte, escape in _ESCAPES.items():
        if byte in special:
            part = part.replace(bytes([byte]), escape)
    return b'"text":"%b"' % part


async def read_log(session: Session, path: str, before: LogCursor, lines: int) -> LogPage:
    """Return the lines before a cursor. See ``Stream.read_log``."""
    if lines < 0:
        raise ValueError(f"lines must not be negative, got {lines}")
    offset = before.offset
    data = before.data
    scanned_bytes = 0
    while (start := _find_last_lines(data, lines)) is None and offset is not None and scanned_bytes < MAX_SCAN_BYTES:
        page = await _read_before(session, path, offset)
        scanned_bytes += sum(map(len, page.bodies))
        _, part, has_attempt_start = _extract_log(page.json())
        data = part + data
        offset = None if has_attempt_start or page.at_start else page.offset
    if start is None:
        start = 0 if offset is None else _find_first_character(data)
    earlier = LogCursor(offset, data[:start]) if start or offset is not None else None
    return LogPage(data[start:], data[start:].decode(errors="replace"), earlier)


def has_reached_scan_limit(earlier: LogCursor | None, lines: int | None) -> bool:
    """Return whether the search for ``lines`` lines that returned ``earlier`` stopped at ``MAX_SCAN_BYTES``."""
    return bool(lines) and earlier is not None and not earlier.data.endswith(b"\n")


async def follow_log(session: Session, stream: StreamHandle, lines: int | None) -> AsyncGenerator[LogUpdate]:
    """Yield the updates of a log. See ``Stream.follow_log``."""
    head = await head_job(session, stream.path)
    if lines is None:
        offset = await find_attempt_start(session, stream.path, head)
        existing = LogPage(b"", "", None)
    else:
        offset = head.offset
        existing = await read_log(session, stream.path, LogCursor(offset), lines)
    job = await fetch_status(session, stream.path, head)
    is_complete = (head.closed or has_final_marker(job)) and offset == head.offset
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    yield _build_update(job, existing.data, decoder.decode(existing.data, is_complete), existing.earlier, reset=True)
    if is_complete:
        return
    async with consume(session, stream, offset) as pages:
        async for page in pages:
            announced, data, has_attempt_start = _extract_log(page.json())
            if page.next_offset <= head.offset:  # The first update has a newer status than this page.
                announced = None
            if has_attempt_start:
                decoder.reset()
            job = announced or job
            if announced or data:
                yield _build_update(job, data, decoder.decode(data), reset=has_attempt_start)
            if has_final_marker(job) and page.next_offset >= head.offset:
                break
    final = await fetch_final_status(session, stream.path, job)
    text = decoder.decode(b"", final=True)
    if final != job or text:
        yield _build_update(final, b"", text, reset=False)


async def _read_before(session: Session, path: str, offset: Offset) -> Page:
    bounds = ReadBounds(tail=PAGE_MESSAGES, before=offset, tail_bytes=PAGE_BYTES)
    return await session.transport.read(path, START, 0, session.timeout(None), bounds)


async def fetch_status(session: Session, path: str, head: HeadResult) -> JobInfo:
    """Return a job's status. If the server reports no marker, as in a fork, take it from the last messages."""
    if head.job_marker_json:
        return head.job
    job = JobInfo()
    for message in filter(has_attempt_key, (await _read_before(session, path, head.offset)).json()):
        job = parse_marker(message) if is_marker(message) else JobInfo("running", message[ATTEMPT_KEY])
    return derive_job(job, closed=head.closed, lease_expired=head.lease_expired)


def _build_update(job: JobInfo, data: bytes, text: str, earlier: LogCursor | None = None, *, reset: bool) -> LogUpdate:
    return LogUpdate(job.status, job.attempt, job.reason, data=data, text=text, reset=reset, earlier=earlier)


def _extract_log(messages: list[Any]) -> tuple[JobInfo | None, bytes, bool]:
    """Return the last announced status, the log of the last attempt, and whether that attempt starts here."""
    job = None
    parts: list[bytes] = []
    has_attempt_start = False
    for message in filter(has_attempt_key, messages):
        if is_marker(message):
            job = parse_marker(message)
            if job.status == "running":
                has_attempt_start = True
                parts.clear()
        elif "text" in message:
            parts.append(message["text"].encode())
        elif "base64" in message:
            parts.append(base64.b64decode(message["base64"]))
    return job, b"".join(parts), has_attempt_start


def _find_last_lines(data: bytes, lines: int) -> int | None:
    """Return the index at which the last ``lines`` lines start, or None if they may start before ``data``."""
    start = len(data)
    for _ in range(lines):
        start = data.rfind(b"\n", 0, max(0, start - 1)) + 1
        if not start:
            return None
    return start


def _find_first_character(data: bytes) -> int:
    """Return the number of leading UTF-8 continuation bytes, of which a character has at most three."""
    start = 0
    while start < min(3, len(data)) and data[start] & 0xC0 == 0x80:
        start += 1
    return start
