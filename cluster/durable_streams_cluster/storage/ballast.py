"""Free disk space measurement, and the ballast file that reserves space for use when the disk is full."""

import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage.data_dir import annotate_errors, sync_directory
from durable_streams_common.fsync import full_fsync

_log: Final = logging.getLogger(__name__)

_MIN_FREE_INODES: Final = 64
"""A file system with fewer free inodes counts as full, because RocksDB must be able to create files."""


class DiskStats(NamedTuple):
    """Free and total space of a file system."""

    free_bytes: int
    """Bytes that this process can still write."""
    total_bytes: int
    is_out_of_inodes: bool = False
    """Whether the file system is out of inodes. If so, it reports no free bytes, and shrinking a file does not help."""


StatDisk = Callable[[Path], DiskStats]
"""The signature of ``stat_disk``, which tests replace with a fake."""


def stat_disk(path: Path) -> DiskStats:
    """Return the statistics of the file system that holds ``path``, or its nearest existing ancestor.

    Raises:
        OSError: The file system cannot be queried.
    """
    while not path.exists():
        path = path.parent
    stats = os.statvfs(path)
    is_out_of_inodes = bool(stats.f_files) and stats.f_favail < _MIN_FREE_INODES
    return DiskStats(
        0 if is_out_of_inodes else stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize, is_out_of_inodes
    )


def _preallocate(fd: int, old_bytes: int, size_bytes: int) -> None:
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size_bytes)
        return
    position = old_bytes  # macOS lacks the call, so write zeros.
    while position < size_bytes:
        position += os.pwrite(fd, bytes(min(MIB, size_bytes - position)), position)


class Ballast:
    """A preallocated file that the node shrinks to free enough space to open the store on a full disk.

    ``rocksdb.disk_guard`` chooses its size, up to ``max_bytes``.
    """

    def __init__(self, path: Path, max_bytes: int) -> None:
        self._path = path
        self._max_bytes = max_bytes
        self._is_disabled = False

    def current_bytes(self) -> int:
        """Return the current size of the file in bytes, or 0 if it does not exist."""
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0

    def missing_bytes(self) -> int:
        """Return the number of bytes by which the file can still grow, or 0 if an earlier allocation has failed."""
        return 0 if self._is_disabled else max(0, self._max_bytes - self.current_bytes())

    def allocate(self, size_bytes: int) -> None:
        """Create the file, or grow it, so that it has ``size_bytes`` bytes.

        If the disk is full or the file system cannot preallocate, log one warning and disable the ballast.

        Raises:
            OSError: Any other I/O error occurred.
        """
        fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        old_bytes = os.fstat(fd).st_size
        try:
            with annotate_errors(self._path):
                _preallocate(fd, old_bytes, size_bytes)
                full_fsync(fd)
            allocated_bytes = os.fstat(fd).st_blocks * 512
        except OSError as error:
            os.ftruncate(fd, old_bytes)  # Keep the existing part, which is still useful.
            if not old_bytes:
                self._path.unlink()
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EOPNOTSUPP):
                raise
            self._disable(f"allocation failed: {error.strerror}")
            return
        finally:
            os.close(fd)
        sync_directory(self._path.parent)
        if allocated_bytes < size_bytes:
            self._disable("the file system is compressed or thinly provisioned")

    def release(self, size_bytes: int, keep_bytes: int = 0, *, all_or_nothing: bool = False) -> int:
        """Shrink the file by up to ``size_bytes`` bytes.

        Args:
            size_bytes: Number of bytes to release.
            keep_bytes: Minimum size of the file afterwards, in bytes.
            all_or_nothing: Release nothing unless the full amount is available.

        Returns:
            The number of bytes released.

        Raises:
            OSError: The file cannot be truncated.
        """
        current = self.current_bytes()
        released = min(size_bytes, current - keep_bytes)
        if released <= 0 or (all_or_nothing and released < size_bytes):
            return 0
        with annotate_errors(self._path):
            os.truncate(self._path, current - released)
        return released

    def _disable(self, reason: str) -> None:
        self._is_disabled = True
        _log.warning(
            "cannot reserve disk space with the ballast file; the node may fail to restart on a full disk",
            extra={"fields": {"path": str(self._path), "reason": reason, "required_mib": self._max_bytes // MIB}},
        )


class DiskBudget(NamedTuple):
    """The disk space budget of a store, with its ballast file and the function that measures free space."""

    plan: DiskPlan
    ballast: Ballast
    stat_disk: StatDisk
