"""The records that producers still hold when their client closes or the process exits."""

import asyncio
import atexit
import contextlib
import logging
import os
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterable
from typing import Any

from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError
from durable_streams_client.transport.session import Session
from durable_streams_client.types import AppendResult

log = logging.getLogger(__name__)

FLUSH_TIMEOUT_S = 10.0
"""The time for the final flush of all producers together."""
MAX_LOGGED_PATHS = 5


class UnflushedRecords:
    """The number of a producer's records that are not acknowledged, and whose loss its caller does not know about.

    A positive count outlives its producer, which may fail and be garbage-collected before the client closes.

    Attributes:
        loop: The event loop on which the records were appended.
        failure: The error with which the producer has stopped.
    """

    def __init__(self, session: Session, path: str, flush: Callable[[], Awaitable[None]]) -> None:
        self.session = weakref.ref(session)
        self.path = path
        self.pid = os.getpid()
        self.count = 0
        self.loop: asyncio.AbstractEventLoop | None = None
        self.failure: DurableStreamError | None = None
        self._flush = weakref.WeakMethod(flush)
        self._is_dismissed = False

    def add(self) -> None:
        """Count an appended record."""
        if not self.count:
            if self._is_dismissed:
                return
            self.loop = asyncio.get_running_loop()
            _unflushed.add(self)
        self.count += 1

    def acknowledge(self, count: int) -> None:
        """Subtract committed records."""
        self.count -= count
        if self.count <= 0:
            self.clear()

    def clear(self) -> None:
        """Forget the current records."""
        self.count = 0
        _unflushed.discard(self)

    def dismiss(self) -> None:
        """Forget current and later records, because the caller knows that the producer has stopped."""
        self._is_dismissed = True
        self.clear()

    async def flush(self) -> DurableStreamError | None:
        """Wait until the records are committed, or return the reason why they cannot be."""
        flush = self._flush()
        if self.failure is not None:
            return self.failure
        if flush is None or self.loop is not asyncio.get_running_loop():
            return OutcomeUnknownError("cannot flush a producer that was used on another event loop")
        try:
            await flush()
        except DurableStreamError as error:
            return error
        return None


class RecordFuture(asyncio.Future[AppendResult]):
    """The future of a record. A caller that retrieves its error knows that the producer has failed.

    Attributes:
        unflushed: The producer's records, once the future has failed.
    """

    unflushed: UnflushedRecords | None = None

    def fail(self, error: DurableStreamError, unflushed: UnflushedRecords) -> None:
        """Set the error. asyncio does not log it, because ``flush`` or the close of the client raises it."""
        self.set_exception(error)
        self.peek_exception()
        self.unflushed = unflushed

    def peek_exception(self) -> BaseException | None:
        """Return the error on behalf of the SDK, which does not tell the caller about it."""
        return super().exception()

    def exception(self) -> BaseException | None:
        """Return the error, like ``Future.exception``."""
        self._record_retrieval()
        return super().exception()

    def result(self) -> AppendResult:
        """Return the result, like ``Future.result``. A task that awaits a pending future calls this too."""
        self._record_retrieval()
        return super().result()

    def __await__(self) -> Generator[Any, None, AppendResult]:
        self._record_retrieval()
        return super().__await__()

    def _record_retrieval(self) -> None:
        if self.unflushed is not None:
            self.unflushed.dismiss()


_unflushed: set[UnflushedRecords] = set()


def _find_unflushed() -> list[UnflushedRecords]:
    """Return the records of this process. The threads of other clients may change the set meanwhile."""
    return [records for records in _unflushed.copy() if records.pid == os.getpid()]


async def flush_session(session: Session) -> None:
    """Flush the producers of one client. Raise the error of one that fails or takes too long."""
    await _flush_all([records for records in _find_unflushed() if records.session() is session])


async def flush_running_loop() -> None:
    """Flush the producers of the running event loop, and log a failure."""
    loop = asyncio.get_running_loop()
    try:
        await _flush_all([records for records in _find_unflushed() if records.loop is loop])
    except DurableStreamError as error:
        log.error("failed to flush at exit: %s; %s", error, error.__notes__[-1])  # noqa: TRY400


async def _flush_all(producers: list[UnflushedRecords]) -> None:
    counts = {records: records.count for records in producers}  # A flush that fails resets its count.
    flushes = {records: asyncio.create_task(records.flush()) for records in producers}
    errors: dict[UnflushedRecords, DurableStreamError] = {}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(FLUSH_TIMEOUT_S):
            await asyncio.gather(*flushes.values())
    for records, flush in flushes.items():
        if flush.cancelled() or not flush.done():
            errors[records] = OutcomeUnknownError(f"the final flush got no response within {FLUSH_TIMEOUT_S:g} s")
        elif error := flush.result():
            errors[records] = error
    if not errors:
        return
    count = sum(records.count or counts[records] for records in errors)
    first_error = next(iter(errors.values()))
    first_error.add_note(_describe_loss(count, errors))
    for records in errors:
        records.clear()
    raise first_error


@atexit.register
def warn_about_unflushed_records(session: Session | None = None) -> None:
    """Log the unflushed records of one client, or of all clients of this process. Each record is reported once."""
    producers = [records for records in _find_unflushed() if session in (None, records.session())]
    if count := sum(records.count for records in producers):
        log.warning("a producer was not flushed: %s", _describe_loss(count, producers))
    for records in producers:
        records.clear()


def _describe_loss(count: int, producers: Iterable[UnflushedRecords]) -> str:
    paths = sorted({records.path for records in producers})
    return f"{count} record(s) were not acknowledged and may be lost, in streams such as {paths[:MAX_LOGGED_PATHS]}"
