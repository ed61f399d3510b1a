"""Classification of disk errors, and operator-facing messages that name the file and the next step."""

import errno
import re
from pathlib import Path
from typing import Final

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.limits import MIB

NEXT_STEP: Final = (
    "Next step: preserve this directory and restore a backup taken before the data became corrupt. Without a backup, "
    "an empty --data-dir starts a new node with no streams."
)
"""Advice for the operator when synced data is corrupt."""

FULL: Final = (
    "The disk is full. Next step: restart the node. It shrinks its ballast file to open, serves reads and deletes, and "
    "accepts appends again once space is available. Delete streams or enlarge the disk."
)
FAILING: Final = (
    "The disk failed, and the outcome of the last writes is unknown. Next step: check the kernel log (dmesg), and "
    "restart the node once the disk works. The node either recovers every acknowledged write or reports the loss."
)
NO_ROOM: Final = "Nothing was changed. Next step: free some space on this disk or enlarge it, then restart the node."
UNREADABLE: Final = (
    "Nothing was changed. Next step: check that this user can read and write the file, and check the kernel log "
    "(dmesg) for disk errors. Then restart the node."
)

UNTOLD: Final = "background work"
"""Placeholder for the name of a failed background job that does not (yet) appear in RocksDB's info log."""

_NAMED: Final = re.compile(r"/\d+\.(sst|log)|/MANIFEST-\d+|/CURRENT")
_FULL: Final = re.compile(r"No space left on device|Disk quota exceeded")
_BACKGROUND: Final = re.compile(
    r"Waiting after background (\w+) error: (.*?), Accumulated background error counts: (\d+)"
)
_LOG_TAIL: Final = 256 * 1024
_SCARCE: Final = 16 * MIB


def is_full(error: BaseException) -> bool:
    """Return whether the error was caused by a full disk or an exhausted quota."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    return _FULL.search(str(error)) is not None


def is_short(error: BaseException) -> bool:
    """Return whether RocksDB treats the error as "no space". It treats an exhausted quota as a generic I/O error."""
    return "No space left on device" in str(error)


def is_put_off(error: BaseException) -> bool:
    """Return whether RocksDB skipped a compaction for lack of space. It counts this as an error, but nothing failed."""
    return "Compaction too large" in str(error)


def names_file(error: BaseException) -> bool:
    """Return whether RocksDB's error message names the affected file."""
    return _NAMED.search(str(error)) is not None


def while_running(call: str, place: Path, error: BaseException, file: Path | None = None) -> StorageError:
    """Return the exception to raise for a failed operation on an open store.

    Args:
        call: The name of the operation.
        place: The data directory.
        error: The cause.
        file: The affected file, if RocksDB's message does not name it.
    """
    plain = isinstance(error, OSError) or type(error) is Exception  # rocksdict raises a bare Exception.
    reason = str(error) if plain else f"{type(error).__name__}: {error}"
    reason += f" in {file}" if file is not None else ""
    if "orruption" in str(error):
        return CorruptData(f"{call} failed in {place}: {reason}. {NEXT_STEP}")
    return StorageError(f"{call} failed in {place}: {reason}. {FULL if is_full(error) else FAILING}")


def background_errors(log: Path, free: int, known: int, count: int) -> list[tuple[str, Exception]]:
    """Return the name and error of each new failed RocksDB background job.

    RocksDB exposes only a count of background errors. The details are in its info log, which may be incomplete if the
    disk is full.

    Args:
        log: The path of the info log (``LOG``).
        free: Free disk space in bytes, used to infer the cause of errors that are missing from the info log.
        known: The number of errors that were already handled and are skipped.
        count: The total number of errors.
    """
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _LOG_TAIL))
            lines = _BACKGROUND.findall(file.read().decode("utf-8", "replace"))
    except OSError:
        lines = []
    found = {int(number): (work, Exception(reason)) for work, reason, number in lines}
    reason = f"No space left on device ({free} bytes are free)" if free < _SCARCE else f"see {log} for details"
    return [found.get(number) or (UNTOLD, Exception(reason)) for number in range(known + 1, count + 1)]
