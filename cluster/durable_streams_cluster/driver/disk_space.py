"""Free disk space accounting.

The node rejects writes early: before RocksDB fails, and while there is still enough space to process deletes.
"""

import logging
from collections.abc import Mapping
from typing import Final

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.raft import Room
from durable_streams_cluster.storage.kv import Space
from durable_streams_cluster.streams.commands import Append, Command, Create
from durable_streams_cluster.streams.outcomes import ProducerFenced
from durable_streams_cluster.streams.producers import Repeated, judge
from durable_streams_cluster.streams.view import StreamView

_log: Final = logging.getLogger(__name__)

_ANY: Final = 1 << 62
"""A byte count that no write can reach."""

NO_ROOM: Final = (
    "not enough free disk space for this write; nothing was stored. Reads and deletes still work. "
    "To accept writes again, delete streams or give the node a larger disk"
)


def only_asks(view: StreamView, command: Command) -> bool:
    """Return whether a command that normally consumes disk space would store nothing.

    This applies to creating a stream that exists, and to a producer's duplicate or fenced batch. The command still
    becomes a log entry, including its body. A write in flight, such as a delete of the existing stream, can also
    invalidate the result.

    Raises:
        StorageError: The store cannot be read.
    """
    if isinstance(command, Create):
        return view.find(command.path) is not None
    if isinstance(command, Append) and command.producer is not None and (ref := view.find(command.path)) is not None:
        return isinstance(judge(view.producer(ref, command.producer.id), command.producer), Repeated | ProducerFenced)
    return False


class DiskSpace:
    """Estimator of free disk space: the last measurement minus the bytes written since.

    The node starts rejecting appends when free space falls below the reserve, and accepts them again at 125% of the
    reserve. This hysteresis prevents flapping while compactions allocate and free space.

    Attributes:
        rejects_writes: Whether this node rejects appends and new streams while it is the leader.
    """

    def __init__(self) -> None:
        self._seen: Space | None = None
        self._spent = 0
        self._spent_before_look = 0
        self.refusing = False
        self._surely = _ANY
        """A size up to which writes certainly fit. This is the fast path of ``can_fit``, which most appends use."""
        self._full = False
        """Whether even transient writes do not fit. Cleared once an extra eighth of the reserve is free."""
        self._plenty = True
        """Whether 125% of the reserve is free. Once cleared, it needs an extra eighth of the reserve to be set."""

    def spend(self, size: int) -> None:
        """Record that ``size`` bytes were written."""
        self._spent += size
        self._reckon()

    def begin_look(self) -> None:
        """Mark the start of a measurement, which will account for all bytes written so far."""
        self._spent_before_look = self._spent

    def see(self, space: Space | None) -> None:
        """Record the result of a measurement. None means that space is unlimited."""
        self._spent -= self._spent_before_look
        self._spent_before_look = 0
        self._seen = space
        if space is None:
            self._surely = _ANY
            return
        refusing = self.free < space.wanted + (space.wanted // 4 if self.refusing else 0)
        if refusing != self.refusing:
            self.refusing = refusing
            fields = {"free_bytes": max(0, self.free), "size_bytes": space.size, "reserve_bytes": space.wanted}
            if refusing:
                _log.warning(
                    "free disk space is below the reserve; rejecting appends and new streams with 507 while leader",
                    extra={"fields": fields},
                )
            else:
                _log.info("free disk space recovered; accepting appends", extra={"fields": fields})
        self._reckon()
        self._plenty = self.free >= space.wanted * 5 // 4 + (0 if self._plenty else space.wanted // 8)
        self._full = not self.has(space.wanted // 8 if self._full else 0, stays=False)

    @property
    def free(self) -> int:
        """Estimated free space in bytes; 0 if unknown."""
        return self._seen.free - self._spent if self._seen is not None else 0

    @property
    def size(self) -> int:
        """Size of the file system in bytes; 0 if unknown."""
        return self._seen.size if self._seen is not None else 0

    def has(self, coming: int, *, stays: bool = True) -> bool:
        """Return whether the disk has space for ``incoming_bytes``.

        Written bytes occupy space up to three times: in the WAL, again when the memtables are flushed (the WAL is
        deleted only afterwards), and once more during compaction. The reserve covers the last two for the usual size of
        the memtables, but not for appends that are large relative to the disk.

        Args:
            coming: The size of the write, plus all writes that are admitted but not written yet.
            stays: False for commands that only pass through the Raft log (``is_noop_write``). They may use half of
                the reserve.
        """
        if coming <= self._surely:
            return True
        assert self._seen is not None
        if stays and self.refusing:
            return False
        beyond = max(0, self._seen.unwritten + self._spent + coming - self._seen.covered)
        return self.free - coming - 2 * beyond >= (self._seen.wanted if stays else self._seen.wanted // 2)

    def _reckon(self) -> None:
        """Recompute the fast-path limit, assuming the worst case of three bytes on disk per incoming byte."""
        if self._seen is None:
            return
        beyond = max(0, self._seen.unwritten + self._spent - self._seen.covered)
        self._surely = -1 if self.refusing else (self.free - self._seen.wanted - 2 * beyond) // 3

    def room(self, coming: int = 0) -> Room:
        """Return the disk pressure to report to peers after storing ``incoming_bytes`` of log entries.

        Each entry is written twice: to the Raft log, and again when it is applied.
        """
        if self._seen is None:
            return Room.PLENTY
        if self._full or not self.has(2 * coming, stays=False):
            return Room.NONE
        if self.refusing:
            return Room.LOW
        return Room.PLENTY if self._plenty else Room.ENOUGH

    def spares(self, coming: int) -> bool:
        """Return whether a full disk can still store ``incoming_bytes`` of entries that consensus needs.

        A failed flush stops the node. The memtables, including these entries, must therefore fit on the disk with an
        eighth of the reserve to spare.
        """
        if self._seen is None:
            return True
        return self.free - 2 * (2 * coming) - self._seen.unwritten - self._spent >= self._seen.wanted // 8

    def __str__(self) -> str:
        if self._seen is None:
            return "in memory"
        free_mib, size_mib = max(0, self.free) // MIB, self._seen.size // MIB
        return f"{free_mib} of {size_mib} MiB free, {self._seen.wanted // MIB} MiB reserve"

    def metrics(self) -> Mapping[str, int]:
        """Return the disk gauges by name. The result is empty for an in-memory store."""
        if self._seen is None:
            return {}
        free = max(0, self.free)
        wanted, size = self._seen.wanted, self._seen.size
        return {
            "free_bytes": free,
            "size_bytes": size,
            "reserve_bytes": wanted,
            "writes_rejected": int(self.refusing),
        }
