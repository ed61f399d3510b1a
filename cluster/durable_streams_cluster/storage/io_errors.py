"""Classification of disk errors, and operator-facing messages that name the file and the next step."""

import errno
import re
from pathlib import Path
from typing import Final

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.limits import MIB

CORRUPTION_ADVICE: Final = (
    "Next step: preserve this directory and restore a backup taken before the data became corrupt. Without a backup, "
    "an empty --data-dir starts a new node with no streams."
)
"""Advice for the operator when synced data is corrupt."""

DISK_FULL_ADVICE: Final = (
    "The disk is full. Next step: restart the node. It shrinks its ballast file so that it can open the store. It then "
    "serves reads and deletes, and accepts appends again once space is available. Delete streams or enlarge the "
    "disk."
)
DISK_FAILURE_ADVICE: Final = (
    "The disk failed, and the outcome of the last writes is unknown. Next step: check the kernel log (dmesg), and "
    "restart the node once the disk works. The node either recovers every acknowledged write or reports the loss."
)
FREE_SPACE_ADVICE: Final = (
    "Nothing was changed. Next step: free some space on this disk or enlarge it, then restart the node."
)
ACCESS_ADVICE: Final = (
    "Nothing was changed. Next step: check that this user can read and write the file, and check the kernel log "
    "(dmesg) for disk errors. Then restart the node."
)

UNKNOWN_JOB: Final = "background work"
"""Placeholder for the name of a failed background job that does not (yet) appear in RocksDB's info log."""

_FILE_PATTERN: Final = re.compile(r"/\d+\.(sst|blob|log)|/MANIFEST-\d+|/CURRENT")
_DISK_FULL_PATTERN: Final = re.compile(r"No space left on device|Disk quota exceeded")
_BACKGROUND_ERROR_PATTERN: Final = re.compile(
    r"Waiting after background (\w+) error: (.*?), Accumulated background error counts: (\d+)"
)
_LOG_TAIL_BYTES: Final = 256 * 1024
_NEARLY_FULL_BYTES: Final = 16 * MIB


def is_disk_full(error: BaseException) -> bool:
    """Return whether the error was caused by a full disk or an exhausted quota."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    return _DISK_FULL_PATTERN.search(str(error)) is not None


def is_no_space(error: BaseException) -> bool:
    """Return whether RocksDB treats the error as "no space". It treats an exhausted quota as a generic I/O error."""
    return "No space left on device" in str(error)


def is_compaction_deferred(error: BaseException) -> bool:
    """Return whether RocksDB skipped a compaction for lack of space. It counts this as an error, but nothing failed."""
    return "Compaction too large" in str(error)


def names_file(error: BaseException) -> bool:
    """Return whether RocksDB's error message names the affected file."""
    return _FILE_PATTERN.search(str(error)) is not None


def to_storage_error(operation: str, data_dir: Path, error: BaseException, file: Path | None = None) -> StorageError:
    """Return the exception to raise for a failed operation on an open store.

    Args:
        operation: The name of the operation.
        data_dir: The data directory.
        error: The cause.
        file: The affected file, if RocksDB's message does not name it.
    """
    is_plain = isinstance(error, OSError) or type(error) is Exception  # rocksdict raises a bare Exception.
    reason = str(error) if is_plain else f"{type(error).__name__}: {error}"
    reason += f" in {file}" if file is not None else ""
    if "orruption" in str(error):
        return CorruptData(f"{operation} failed in {data_dir}: {reason}. {CORRUPTION_ADVICE}")
    advice = DISK_FULL_ADVICE if is_disk_full(error) else DISK_FAILURE_ADVICE
    return StorageError(f"{operation} failed in {data_dir}: {reason}. {advice}")


def read_background_errors(info_log: Path, free_bytes: int, handled: int, total: int) -> list[tuple[str, Exception]]:
    """Return the name and error of each new failed RocksDB background job.

    RocksDB exposes only a count of background errors. The details are in its info log, which may be incomplete if the
    disk is full.

    Args:
        info_log: The path of the info log (``LOG``).
        free_bytes: Free disk space in bytes, used to infer the cause of errors that are missing from the info log.
        handled: The number of errors that were already handled and are skipped.
        total: The total number of errors.
    """
    try:
        with info_log.open("rb") as file:
            file.seek(max(0, info_log.stat().st_size - _LOG_TAIL_BYTES))
            lines = _BACKGROUND_ERROR_PATTERN.findall(file.read().decode("utf-8", "replace"))
    except OSError:
        lines = []
    logged = {int(number): (job, Exception(reason)) for job, reason, number in lines}
    reason = (
        f"No space left on device ({free_bytes} bytes are free)"
        if free_bytes < _NEARLY_FULL_BYTES
        else f"see {info_log} for details"
    )
    return [logged.get(number) or (UNKNOWN_JOB, Exception(reason)) for number in range(handled + 1, total + 1)]
