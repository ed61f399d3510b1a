"""Free disk space accounting.

The node rejects writes early: before RocksDB fails, and while there is still enough space to process deletes.
"""

import logging
from collections.abc import Mapping
from typing import Final

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.storage.kv import SpaceReport
from durable_streams_cluster.streams.commands import Append, Command, Create
from durable_streams_cluster.streams.outcomes import ProducerFenced
from durable_streams_cluster.streams.producers import Duplicate, check_batch
from durable_streams_cluster.streams.view import StreamView

_log: Final = logging.getLogger(__name__)

_UNLIMITED: Final = 1 << 62
"""A byte count that no write can reach."""

DISK_FULL_MESSAGE: Final = (
    "not enough free disk space for this write; nothing was stored. Reads and deletes still work. "
    "To accept writes again, delete streams or give the node a larger disk"
)


def is_noop_write(view: StreamView, command: Command) -> bool:
    """Return whether a command that normally consumes disk space would store nothing.

    This applies to creating a stream that exists, and to a producer's duplicate or fenced batch. The command still
    becomes a log entry, including its body. A write in flight, such as a delete of the existing stream, can
    invalidate the result, so the caller must set ``reject_unless_noop`` in the command.

    Raises:
        StorageError: The store cannot be read.
    """
    if isinstance(command, Create):
        return view.find(command.path) is not None
    if isinstance(command, Append) and command.producer is not None and (ref := view.find(command.path)) is not None:
        return isinstance(
            check_batch(view.producer(ref, command.producer.id), command.producer), Duplicate | ProducerFenced
        )
    return False


class DiskSpace:
    """Estimator of free disk space: the last measurement minus the bytes written since.

    The node starts rejecting appends when free space falls below the reserve, and accepts them again at 125% of the
    reserve. This hysteresis prevents flapping while compactions allocate and free space.

    Attributes:
        rejects_writes: Whether this node rejects appends and new streams while it is the leader.
    """

    def __init__(self) -> None:
        self._measured: SpaceReport | None = None
        self._written_bytes = 0
        self._written_before_measurement = 0
        self.rejects_writes = False
        self._fast_path_bytes = _UNLIMITED
        """A size up to which writes certainly fit. This is the fast path of ``can_fit``, which most appends use."""
        self._is_full = False
        """Whether even writes with ``persistent=False`` do not fit. Cleared once an eighth of the reserve would fit."""
        self._is_healthy = True
        """Whether 125% of the reserve is free (the healthy watermark). Once false, it stays false until 137.5% is."""

    def record_write(self, size: int) -> None:
        """Record that ``size`` bytes were written."""
        self._written_bytes += size
        self._fast_path_bytes -= size  # Conservative: a byte takes up to three on disk, and the limit is a third.

    def begin_measurement(self) -> None:
        """Mark the start of a measurement, which will account for all bytes written so far."""
        self._written_before_measurement = self._written_bytes

    def record_measurement(self, space: SpaceReport | None) -> None:
        """Record the result of a measurement. None means that space is unlimited."""
        self._written_bytes -= self._written_before_measurement
        self._written_before_measurement = 0
        self._measured = space
        if space is None:
            self._fast_path_bytes = _UNLIMITED
            return
        rejects_writes = self.free_bytes < space.reserve_bytes + (
            space.reserve_bytes // 4 if self.rejects_writes else 0
        )
        if rejects_writes != self.rejects_writes:
            self.rejects_writes = rejects_writes
            fields = {
                "free_bytes": max(0, self.free_bytes),
                "size_bytes": space.total_bytes,
                "reserve_bytes": space.reserve_bytes,
            }
            if rejects_writes:
                _log.warning(
                    "free disk space is below the reserve; rejecting appends and new streams with 507 while leader",
                    extra={"fields": fields},
                )
            else:
                _log.info("free disk space recovered; accepting appends", extra={"fields": fields})
        # Assume the worst case of three bytes on disk per incoming byte.
        excess_bytes = max(0, space.memtable_bytes + self._written_bytes - space.memtable_allowance_bytes)
        self._fast_path_bytes = (
            -1 if rejects_writes else (self.free_bytes - space.reserve_bytes - 2 * excess_bytes) // 3
        )
        self._is_healthy = self.free_bytes >= space.reserve_bytes * 5 // 4 + (
            0 if self._is_healthy else space.reserve_bytes // 8
        )
        self._is_full = not self.can_fit(space.reserve_bytes // 8 if self._is_full else 0, persistent=False)

    @property
    def free_bytes(self) -> int:
        """Estimated free space in bytes; 0 if unknown."""
        return self._measured.free_bytes - self._written_bytes if self._measured is not None else 0

    @property
    def size_bytes(self) -> int:
        """Size of the file system in bytes; 0 if unknown."""
        return self._measured.total_bytes if self._measured is not None else 0

    def can_fit(self, incoming_bytes: int, *, persistent: bool = True) -> bool:
        """Return whether the disk has space for ``incoming_bytes``.

        Written bytes occupy space up to three times: in the WAL, again when the memtables are flushed (the WAL is
        deleted only afterwards), and once more during compaction. The reserve covers the last two for the usual size of
        the memtables, but not for appends that are large relative to the disk.

        Args:
            incoming_bytes: The size of the write, plus all writes that are admitted but not written yet.
            persistent: False for commands that only pass through the Raft log (``is_noop_write``). They may use half of
                the reserve.
        """
        if incoming_bytes <= self._fast_path_bytes:
            return True
        assert self._measured is not None
        if persistent and self.rejects_writes:
            return False
        excess_bytes = max(
            0,
            self._measured.memtable_bytes
            + self._written_bytes
            + incoming_bytes
            - self._measured.memtable_allowance_bytes,
        )
        return self.free_bytes - incoming_bytes - 2 * excess_bytes >= (
            self._measured.reserve_bytes if persistent else self._measured.reserve_bytes // 2
        )

    def pressure(self, incoming_bytes: int = 0) -> DiskPressure:
        """Return the disk pressure to report to peers after storing ``incoming_bytes`` of log entries.

        Each entry is written twice: to the Raft log, and again when it is applied.
        """
        if self._measured is None:
            return DiskPressure.NORMAL
        if self._is_full or not self.can_fit(2 * incoming_bytes, persistent=False):
            return DiskPressure.FULL
        if self.rejects_writes:
            return DiskPressure.HIGH
        return DiskPressure.NORMAL if self._is_healthy else DiskPressure.MODERATE

    def has_emergency_space(self, incoming_bytes: int) -> bool:
        """Return whether a full disk can still store ``incoming_bytes`` of entries that consensus needs.

        A failed flush stops the node. The memtables, including these entries, must therefore fit on the disk with an
        eighth of the reserve to spare.
        """
        if self._measured is None:
            return True
        return (
            self.free_bytes - 2 * (2 * incoming_bytes) - self._measured.memtable_bytes - self._written_bytes
            >= self._measured.reserve_bytes // 8
        )

    def __str__(self) -> str:
        if self._measured is None:
            return "in memory"
        free_mib = max(0, self.free_bytes) // MIB
        size_mib = self._measured.total_bytes // MIB
        return f"{free_mib} of {size_mib} MiB free, {self._measured.reserve_bytes // MIB} MiB reserve"

    def metrics(self) -> Mapping[str, int]:
        """Return the disk gauges by name. The result is empty for an in-memory store."""
        if self._measured is None:
            return {}
        free = max(0, self.free_bytes)
        reserve = self._measured.reserve_bytes
        size = self._measured.total_bytes
        return {
            "free_bytes": free,
            "size_bytes": size,
            "reserve_bytes": reserve,
            "writes_rejected": int(self.rejects_writes),
        }
