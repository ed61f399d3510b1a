"""A portable fsync, and atomic replacement of files."""

import errno
import os
import re
import secrets
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

if sys.platform != "win32":
    import fcntl

_TOKEN_BYTES = 8
"""The size of the random part of a temporary file's name."""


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


@contextmanager
def open_atomic(path: Path, *, mode: int = 0o666, keeps_access: bool = True) -> Iterator[BinaryIO]:
    """Yield a temporary file that durably replaces ``path`` if the block succeeds, and is deleted otherwise.

    The temporary file is named ``NAME.RANDOM.part``, because a user may have a file with any predictable name. If the
    process crashes, the file remains until :func:`delete_temporary_files` is called.

    Root may call this in a directory where another user can create links. A link at ``path`` is therefore replaced and
    not followed, and the temporary file is created exclusively and changed only through its descriptor.

    Args:
        path: The file to create or replace.
        mode: The permissions of a new file, before the umask applies.
        keeps_access: Whether a replaced regular file keeps its permissions and, if possible, its owner and group.

    Raises:
        OSError: The file cannot be written, synced or renamed.
    """
    previous = _stat_regular_file(path) if keeps_access else None
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(_TOKEN_BYTES)}.part")
    initial_mode = mode if previous is None else 0o600
    try:
        with open(temporary, "xb", opener=partial(os.open, mode=initial_mode)) as file:
            if previous is not None:
                _copy_access(previous, file.fileno())
            yield file
            file.flush()
            full_fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if os.access(path.parent, os.R_OK):  # A directory with only write permission cannot be opened to sync it.
        fsync_directory(path.parent)


def delete_temporary_files(path: Path) -> None:
    """Delete the temporary files that crashed writers of ``path`` have left, as far as this user may.

    This lists the directory, and makes a concurrent :func:`open_atomic` of the same path fail.
    """
    pattern = re.compile(rf"{re.escape(path.name)}\.[0-9a-f]{{{2 * _TOKEN_BYTES}}}\.part")
    with suppress(OSError):
        for entry in path.parent.iterdir():
            if pattern.fullmatch(entry.name):
                entry.unlink()


def _stat_regular_file(path: Path) -> os.stat_result | None:
    try:
        status = path.lstat()
    except FileNotFoundError:
        return None
    return status if stat.S_ISREG(status.st_mode) else None


def _copy_access(previous: os.stat_result, descriptor: int) -> None:
    """Give an open file the owner, group and permissions of ``previous``, as far as this user may."""
    if sys.platform == "win32":  # The file inherits the access control list of its directory.
        return
    with suppress(OSError):  # The group is set separately, because its members may set it.
        os.fchown(descriptor, -1, previous.st_gid)
    mode = previous.st_mode & 0o777
    if os.fstat(descriptor).st_gid != previous.st_gid:
        # Another group gets only what all other users have.
        mode = (mode & ~stat.S_IRWXG) | ((mode & stat.S_IRWXO) << 3)
    with suppress(OSError):  # File systems such as FAT have no permissions.
        os.fchmod(descriptor, mode)
    with suppress(OSError):  # Only root may set the owner.
        os.fchown(descriptor, previous.st_uid, -1)
