"""Disk error messages name the affected file and the operator's next step."""

import errno
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import io_errors

CORRUPT = "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in /d/db/000026.sst offset 6 size 9"
FULL = "IO error: No space left on device: While appending to file: /d/db/000020.log: No space left on device"


@pytest.mark.parametrize(
    ("error", "kind", "pattern"),
    [
        (Exception(CORRUPT), CorruptData, "/d/db/000026.sst .*Next step: preserve this directory"),
        (Exception(FULL), StorageError, "/d/db/000020.log.*The disk is full. Next step: restart the node"),
        (OSError(errno.ENOSPC, "No space left on device"), StorageError, "The disk is full"),
        (OSError(errno.EDQUOT, "Disk quota exceeded"), StorageError, "The disk is full"),
        (OSError(errno.EIO, "Input/output error"), StorageError, "The disk failed, .*dmesg"),
        (ValueError("odd"), StorageError, "ValueError: odd. The disk failed"),
    ],
)
def test_error_includes_next_step(error: Exception, kind: type[StorageError], pattern: str) -> None:
    converted = io_errors.to_storage_error("write", Path("/d"), error)
    assert type(converted) is kind
    with pytest.raises(kind, match=rf"^write failed in /d: .*{pattern}"):
        raise converted


def test_adds_file_name_that_rocksdb_omits() -> None:
    error = Exception("Corruption: properties unsorted")
    assert not io_errors.names_file(error)
    assert io_errors.names_file(Exception(CORRUPT))
    assert "properties unsorted in /d/db/000026.sst. " in str(
        io_errors.to_storage_error("get", Path("/d"), error, Path("/d/db/000026.sst"))
    )


def test_reads_background_errors_from_info_log(tmp_path: Path) -> None:
    log = tmp_path / "LOG"
    line = (
        "[ERROR] [x.cc:3455] [JOB 7] Waiting after background {} error: {}, Accumulated background error counts: {}\n"
    )
    # Background threads can log their errors in any order.
    log.write_text("a\n" + line.format("compaction", CORRUPT, 2) + line.format("flush", FULL, 1) + "more\n" * 1000)

    def read_errors(handled: int, total: int) -> list[tuple[str, str]]:
        return [(job, str(error)) for job, error in io_errors.read_background_errors(log, 10**9, handled, total)]

    assert read_errors(0, 2) == [("flush", FULL), ("compaction", CORRUPT)]
    assert read_errors(1, 2) == [("compaction", CORRUPT)]
    assert read_errors(1, 3) == [("compaction", CORRUPT), (io_errors.UNKNOWN_JOB, f"see {log} for details")]


@pytest.mark.parametrize(("free", "full"), [(15 * MIB, True), (16 * MIB, False)])
def test_infers_full_disk_when_info_log_is_missing(tmp_path: Path, free: int, *, full: bool) -> None:
    ((job, error),) = io_errors.read_background_errors(tmp_path / "LOG", free, 0, 1)
    assert job == "background work"
    assert io_errors.is_disk_full(error) == full
    assert full or str(tmp_path / "LOG") in str(error)
