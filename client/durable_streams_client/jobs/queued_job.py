"""The streams of one job of a queue: its log, its request, and the request's dead letter.

The log is created before the request. The request is removed only after the log has ended, and after every other step,
so a worker repeats those steps until they are done. A failed job keeps its request and its dead letter.

A request is a closed stream with one message, the payload. A replay, which would not run, therefore fails.
"""

import hashlib
import json
import time
from contextlib import suppress
from typing import Any

from durable_streams_client.errors import (
    InvalidJsonError,
    LeaseExpiredError,
    MetadataVersionMismatchError,
    StreamExistsError,
    StreamNotFoundError,
    TooLargeError,
)
from durable_streams_client.jobs.logs import JSON, find_head, has_ended
from durable_streams_client.paths import escape_segment
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.session import Session
from durable_streams_client.types import DEAD_LETTER_INFIX, HeadResult, JobInfo, is_json

SUBMISSION_KEY = "$submission"
"""The key in a log's metadata for the digest of its payload, and the ID of the call that has submitted it."""
KEPT_KEY = "kept"
MAX_NAME_BYTES = 200


def check_name(kind: str, name: str) -> None:
    """Raise an error unless a name is one path segment that a subscription's pattern matches."""
    if not isinstance(name, str):
        raise TypeError(f"the {kind} must be a str, not {type(name).__name__}")
    if not name or escape_segment(name) != name or (name + "/").endswith(DEAD_LETTER_INFIX):
        raise ValueError(
            f"invalid {kind} {name[:MAX_NAME_BYTES]!r}: it must be one path segment without control characters, '*' "
            "or '%2A', other than '-', '.' and '..', and must not start with 'hex~' or end with '.dead-letters'"
        )
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"invalid {kind}: it has more than {MAX_NAME_BYTES} bytes")


class QueuedJob:
    """One job of a queue. Each method is idempotent."""

    def __init__(self, session: Session, queue: str, name: str, retention_s: float | None) -> None:
        """Create the handles. ``name`` is ``TENANT/ID``."""
        self.log = Stream(session, f"{queue}/logs/{name}", JSON)
        self.request = Stream(session, f"{queue}/requests/{name}", JSON)
        self._letters = Stream(session, self.request.path + DEAD_LETTER_INFIX + queue)
        self._retention_s = retention_s

    async def submit(self, data: bytes, call_id: str) -> tuple[bool, JobInfo]:
        """Create the log and the request. Return whether another call had submitted the job, and its status.

        Args:
            data: A JSON array that holds the payload.
            call_id: A random value, by which a retry recognizes its own work.
        """
        submission = {"sha256": _compute_digest(data), "id": call_id}
        has_request = await self._check_request(submission["sha256"])
        if not has_request:
            with suppress(StreamExistsError):
                if not (await self.log.create(metadata={SUBMISSION_KEY: submission})).existed:
                    await self._create_request(data, is_new_log=True)
                    return False, JobInfo()
        stored, job, is_open = await self._reserve_log(submission, has_request=has_request)
        if stored["sha256"] != submission["sha256"]:
            raise self._conflict("exists with another payload")
        if is_open and not has_request:
            await self._create_request(data, is_new_log=False)
        return stored != submission, job

    async def _check_request(self, digest: str) -> bool:
        """Return whether the request exists. Its payload is compared too, because other clients store no digest."""
        try:
            page = await self.request.read()
        except StreamNotFoundError:
            return False
        if _compute_digest(page.data) != digest:
            raise self._conflict("exists with another payload")
        return True

    async def _reserve_log(
        self, submission: dict[str, str], *, has_request: bool
    ) -> tuple[dict[str, str], JobInfo, bool]:
        """Return the submission of an existing log, its status and whether it is open. Store one if it has none."""
        while True:
            head = await find_head(self.log)
            if head is None:  # A worker may be about to remove the request, even if a new log exists by then.
                raise self._conflict("was deleted, but still has a request, which cancel() removes")
            if not is_json(head.content_type):
                raise self._conflict(f"is a {head.content_type} stream, not a JSON stream")
            if SUBMISSION_KEY in head.metadata:
                return head.metadata[SUBMISSION_KEY], head.job, not has_ended(head)
            if has_request or has_ended(head):  # Another client has submitted the job, or it was cancelled before.
                return submission | {"id": ""}, head.job, not has_ended(head)
            with suppress(MetadataVersionMismatchError):
                metadata = head.metadata | {SUBMISSION_KEY: submission}
                await self.log.replace_metadata(metadata, if_match=head.metadata_version)
                return submission, head.job, True

    async def _create_request(self, data: bytes, *, is_new_log: bool) -> None:
        try:
            await self.request.create(body=data, closed=True)
        except TooLargeError, InvalidJsonError:  # This payload can never run, so it must not occupy the ID.
            if is_new_log:
                await self.log.delete()
            else:
                head = await self.log.head()
                metadata = {key: value for key, value in head.metadata.items() if key != SUBMISSION_KEY}
                await self.log.replace_metadata(metadata, if_match=head.metadata_version)
            raise

    def _conflict(self, problem: str) -> StreamExistsError:
        return StreamExistsError(f"cannot submit the job {self.log.path!r}: it {problem}; use another ID")

    async def _record_payload(self, data: bytes, head: HeadResult) -> None:
        """Store the digest of a request that another client has created, before that request is removed."""
        if SUBMISSION_KEY not in head.metadata:
            metadata = head.metadata | {SUBMISSION_KEY: {"sha256": _compute_digest(data), "id": ""}}
            # The digest only refuses a reused ID, so a concurrent change or full metadata must not fail the job.
            with suppress(MetadataVersionMismatchError, StreamNotFoundError, ValueError):
                await self.log.replace_metadata(metadata, if_match=head.metadata_version)

    async def read_failed_payload(self) -> Any:
        """Return the payload of a failed job."""
        status = (await self.log.head()).job.status
        if status != "failed":
            raise ValueError(f"cannot submit the job {self.log.path!r} again: it is {status}, not failed")
        (payload,) = (await self.request.read()).json()
        return payload

    async def cancel(self) -> JobInfo | None:
        """End the job, and clean up after it. Return its final status, or None if it has no log."""
        with suppress(StreamNotFoundError, LeaseExpiredError):
            await self.log.close()
        return await self.clean_up(may_have_letter=True)

    async def clean_up(self, *, may_have_letter: bool, data: bytes = b"") -> JobInfo | None:
        """Apply the retention time to a job that has ended, and remove what it no longer needs.

        Args:
            may_have_letter: Whether a worker may have written a dead letter.
            data: The request's data, if the caller has it.
        """
        head = await find_head(self.log)
        if not has_ended(head):  # The ID belongs to a new job.
            return None
        if head is not None and data:
            await self._record_payload(data, head)
        is_failed = head is not None and head.job.status == "failed"
        if self._retention_s is not None:
            await self._expire([self._letters, self.request] if is_failed else [], self._retention_s)
        if not is_failed:
            for stream in [self._letters, self.request] if may_have_letter else [self.request]:
                with suppress(StreamNotFoundError):
                    await stream.delete()
        return None if head is None else head.job

    async def _expire(self, others: list[Stream], retention_s: float) -> None:
        """Let the log and other streams expire together, unless the job is kept.

        The change of the log comes last and is conditional, whereas ``keep`` changes it first. So ``keep`` always wins.
        """
        while head := await find_head(self.log):
            if head.metadata.get(KEPT_KEY):
                await _set_expiry(others, None)
                return
            expires_at_ms = round((time.time() + retention_s) * 1000)
            expires_at_ms = min(expires_at_ms, head.expires_at_ms or expires_at_ms)
            await _set_expiry(others, expires_at_ms)
            with suppress(MetadataVersionMismatchError, StreamNotFoundError):
                await self.log.set_lifetime(expires_at_ms=expires_at_ms, if_match=head.metadata_version)
                return
        await _set_expiry(others, round(time.time() * 1000))

    async def keep(self) -> None:
        """Exempt the job's streams from the retention time."""
        while True:
            head = await self.log.head()
            with suppress(MetadataVersionMismatchError):
                metadata = head.metadata | {KEPT_KEY: True}
                await self.log.set_lifetime(never=True, metadata=metadata, if_match=head.metadata_version)
                break
        await _set_expiry([self._letters, self.request], None)


async def _set_expiry(streams: list[Stream], expires_at_ms: int | None) -> None:
    for stream in streams:
        with suppress(StreamNotFoundError):
            await stream.set_lifetime(expires_at_ms=expires_at_ms, never=expires_at_ms is None)


def _compute_digest(data: bytes) -> str:
    """Return a digest of JSON text that does not depend on the order of keys."""
    return hashlib.sha256(json.dumps(json.loads(data), sort_keys=True).encode()).hexdigest()
