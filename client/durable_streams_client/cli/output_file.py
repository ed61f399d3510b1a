"""The destination of a command's output: standard output, a pipe, a device or a regular file."""

import contextlib
import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from durable_streams_common.fsync import full_fsync, open_atomic

STANDARD_STREAM = "-"
_STDOUT_FD = 1
_STDERR_FD = 2


def is_standard_output(name: str) -> bool:
    """Return whether ``name`` is ``-`` or a path of standard output, such as ``/dev/stdout``."""
    return name == STANDARD_STREAM or _is_open_as(name, _STDOUT_FD)


def is_same_output(first: str, second: str) -> bool:
    """Return whether two names refer to one destination, which need not exist."""
    if is_standard_output(first) or is_standard_output(second):
        return is_standard_output(first) and is_standard_output(second)
    return os.path.realpath(first) == os.path.realpath(second)


@contextlib.contextmanager
def open_output(name: str, *, overwrite: bool = True) -> Iterator[BinaryIO]:
    """Open what ``name`` refers to for writing. Raises OSError.

    Args:
        name: A path, or ``-`` for standard output.
        overwrite: Whether to replace a regular file on success, through any symbolic links. Otherwise, a regular
            file must be new.
    """
    if not os.path.basename(name):  # Path drops a trailing slash, and would then name a file.
        raise IsADirectoryError(errno.EISDIR, "the path must end with the name of a file", name)
    if is_standard_output(name):
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
    elif _is_open_as(name, _STDERR_FD):
        yield sys.stderr.buffer
        sys.stderr.buffer.flush()
    elif _is_special_file(name):
        # An inherited descriptor can be a regular file, which the shell has already truncated if that was requested.
        with open(name, "ab" if Path(name).is_file() else "wb") as file:
            yield file
    elif overwrite:
        with _open_replacement(Path(os.path.realpath(name))) as file:
            yield file
    else:
        with open(name, "xb") as file:
            yield file


@contextlib.contextmanager
def _open_replacement(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces ``path`` on success, atomically if its directory is writable."""
    if os.access(path.parent, os.W_OK) or not path.exists():
        with open_atomic(path) as file:
            yield file
        return
    with path.open("ab") as target, tempfile.TemporaryFile() as temporary:
        yield temporary
        temporary.seek(0)
        target.truncate(0)
        shutil.copyfileobj(temporary, target)
        target.flush()
        full_fsync(target.fileno())


def _is_open_as(name: str, descriptor: int) -> bool:
    try:
        status = Path(name).stat()
        # On Windows, all pipes and devices have the inode number 0.
        return status.st_ino != 0 and os.path.samestat(status, os.fstat(descriptor))
    except OSError:
        return False


def _is_special_file(name: str) -> bool:
    """Return whether ``name`` exists and must not be replaced, like a pipe, a device or an inherited descriptor."""
    path = Path(name)
    try:
        status = path.stat()
    except FileNotFoundError:
        return False
    return not stat.S_ISREG(status.st_mode) or os.path.realpath(path.parent) == os.path.realpath("/dev/fd")
