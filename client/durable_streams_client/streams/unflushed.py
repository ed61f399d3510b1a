"""The warning about records that producers still hold when their client closes or the process exits."""

import atexit
import logging
import os
import weakref

from durable_streams_client.transport.session import Session

log = logging.getLogger(__name__)

MAX_LOGGED_PATHS = 5


class UnflushedRecords:
    """The number of a producer's records that are not acknowledged, and whose loss its caller does not know about.

    A positive count outlives its producer, which may be garbage-collected before the client closes.
    """

    def __init__(self, session: Session, path: str) -> None:
        self.session = weakref.ref(session)
        self.path = path
        self.pid = os.getpid()
        self.count = 0

    def add(self, count: int = 1) -> None:
        """Count appended records."""
        if not self.count:
            _unflushed.add(self)
        self.count += count

    def acknowledge(self, count: int) -> None:
        """Subtract committed records."""
        self.count -= count
        if self.count <= 0:
            self.clear()

    def clear(self) -> None:
        """Forget all records, so that they cause no warning."""
        self.count = 0
        _unflushed.discard(self)


_unflushed: set[UnflushedRecords] = set()


@atexit.register
def warn_about_unflushed_records(session: Session | None = None) -> None:
    """Log the unflushed records of one client, or of all clients of this process. Each record is reported once."""
    count = 0
    paths = set()
    for records in _unflushed.copy():  # The threads of other clients may change the set.
        if records.pid == os.getpid() and session in (None, records.session()):
            count += records.count
            paths.add(records.path)
            records.clear()
    if count:
        log.warning(
            "a producer was not flushed: %d record(s) were not acknowledged and may be lost, in streams such as %s; "
            "call flush() or use the producer as a context manager",
            count,
            sorted(paths)[:MAX_LOGGED_PATHS],
        )
