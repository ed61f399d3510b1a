"""Free disk space measurement, and the ballast file that reserves space for use when the disk is full."""

import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage.data_dir import named, sync_directory

_log: Final = logging.getLogger(__name__)

_FEW_FILES: Final = 64
"""A file system with fewer free inodes counts as full, because RocksDB must be able to create files."""


class DiskFree(NamedTuple):
    """Free and total space of a file system."""

    free: int
    """Bytes that this process can still write."""
    size: int
    few_files: bool = False
    """Whether the file system is out of inodes. If so, it reports no free bytes, and shrinking a file does not help."""


Measure = Callable[[Path], DiskFree]
"""The signature of ``measure``, which tests replace with a fake."""


def measure(path: Path) -> DiskFree:
    """Return the statistics of the file system that holds ``path``, or its nearest existing ancestor.

    Raises:
        OSError: The file system cannot be queried.
    """
    while not path.exists():
        path = path.parent
    found = os.statvfs(path)
    few = bool(found.f_files) and found.f_favail < _FEW_FILES
    return DiskFree(0 if few else found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize, few)


class Ballast:
    """A preallocated file that the node shrinks to free enough space to open the store on a full disk."""

    def __init__(self, path: Path, size: int) -> None:
        self._path = path
        self._size = size
        self._gave_up = False

    @property
    def size(self) -> int:
        """The configured size of the file, in bytes."""
        return self._size

    def taken(self) -> int:
        """Return the current size of the file in bytes, or 0 if it does not exist."""
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0

    def missing(self) -> int:
        """Return the number of bytes still to be allocated, or 0 if an earlier allocation has failed."""
        return 0 if self._gave_up else max(0, self._size - self.taken())

    def make(self) -> None:
        """Create the file, or grow it to its configured size.

        If the disk is full or the file system cannot preallocate, log one warning and disable the ballast.

        Raises:
            OSError: Any other I/O error occurred.
        """
        handle = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        before = os.fstat(handle).st_size
        try:
            with named(self._path):
                os.posix_fallocate(handle, 0, self._size)
                os.fsync(handle)
            taken = os.fstat(handle).st_blocks * 512
        except OSError as error:
            os.ftruncate(handle, before)  # Keep the existing part, which is still useful.
            if not before:
                self._path.unlink()
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EOPNOTSUPP):
                raise
            self._give_up(f"allocation failed: {error.strerror}")
            return
        finally:
            os.close(handle)
        sync_directory(self._path.parent)
        if taken < self._size:
            self._give_up("the file system is compressed or thinly provisioned")

    def give(self, wanted: int, keep: int = 0, *, enough: bool = False) -> int:
        """Shrink the file by up to ``wanted`` bytes.

        Args:
            wanted: Number of bytes to release.
            keep: Minimum size of the file afterwards, in bytes.
            enough: Release nothing unless the full amount is available.

        Returns:
            The number of bytes released.

        Raises:
            OSError: The file cannot be truncated.
        """
        there = self.taken()
        given = min(wanted, there - keep)
        if given <= 0 or (enough and given < wanted):
            return 0
        with named(self._path):
            os.truncate(self._path, there - given)
        return given

    def _give_up(self, why: str) -> None:
        self._gave_up = True
        _log.warning(
            "cannot reserve disk space with the ballast file; the node may fail to restart on a full disk",
            extra={"fields": {"path": str(self._path), "reason": why, "required_mib": self._size // MIB}},
        )


class Share(NamedTuple):
    """The disk space budget of a store, with its ballast file and the function that measures free space."""

    plan: DiskPlan
    ballast: Ballast
    measure: Measure
