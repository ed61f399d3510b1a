"""A portable fsync, and atomic replacement of small files."""

import errno
import os
import sys
from pathlib import Path
from uuid import uuid4

if sys.platform != "win32":
    import fcntl


def full_fsync(fd: int, *, data_only: bool = False) -> None:
    """Block until the file is on stable storage. Raises OSError.

    On macOS, ``fsync`` leaves the data in the drive's volatile cache, and only ``F_FULLFSYNC`` flushes that.

    Args:
        fd: An open file or directory.
        data_only: Skip metadata that is not needed to read the data, where the system supports that.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):  # Network file systems may lack it.
                raise
            os.fsync(fd)
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def fsync_directory(directory: Path) -> None:
    """Make the entries of a directory durable. Do nothing on Windows, which cannot open one. Raises OSError."""
    if sys.platform == "win32":
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        full_fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(path: Path, content: bytes) -> None:
    """Create or replace a small file atomically and durably, even with concurrent writers. Raises OSError."""
    temporary = path.with_name(f".{uuid4().hex}.tmp")
    try:
        with temporary.open("xb") as file:
            file.write(content)
            file.flush()
            full_fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    fsync_directory(path.parent)
