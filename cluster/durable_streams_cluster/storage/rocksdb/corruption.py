"""Identification of the corrupt file when RocksDB does not name it. RocksDB names it only for most SST blocks."""

import contextlib
import re
import shutil
from pathlib import Path
from typing import Final

from rocksdict import Options, Rdict

_FILE_PATTERN: Final = re.compile(r"/\S*/(?:\d+\.sst|MANIFEST-\d+)")
_SST_PATTERN: Final = re.compile(r"\d+\.sst")
_REASON_PATTERN: Final = re.compile(r"(Corruption: [^/]*?)(?:  The file .*)?$")
_MAX_PROBED_FILES: Final = 10_000
"""Maximum number of SST files to probe. One probe takes less than a millisecond."""


def list_wals(database: Path) -> list[Path]:
    """Return the WAL files, oldest first."""
    # Ignore unrelated *.log files.
    return sorted((wal for wal in database.glob("*.log") if wal.stem.isdecimal()), key=lambda wal: int(wal.stem))


def list_nonempty_wals(database: Path) -> list[Path]:
    """Return the non-empty WAL files, oldest first. RocksDB may delete old ones concurrently."""
    nonempty = []
    for wal in list_wals(database):
        with contextlib.suppress(FileNotFoundError):
            if wal.stat().st_size:
                nonempty.append(wal)
    return nonempty


def describe_corruption(database: Path, error: BaseException) -> str:
    """Return a message that names the corrupt file in ``database`` and quotes RocksDB's error."""
    sst_file = None if _SST_PATTERN.search(str(error)) else find_corrupt_sst(database, error)
    file_match = _FILE_PATTERN.search(str(error))
    if sst_file is None and file_match is not None:
        return f"{file_match[0]} is corrupt ({error})"
    wal_names = " or ".join(map(str, list_nonempty_wals(database)))
    return f"{sst_file or wal_names or database} is corrupt ({error})"


def find_corrupt_sst(database: Path, error: BaseException) -> Path | None:
    """Return the SST file whose corrupt metadata caused ``error``, or None if it cannot be identified.

    RocksDB opens SST files while it reads the MANIFEST, or on first access. If that fails, it reports the problem
    without the file name, or even blames the MANIFEST. This function tries to ingest each file into a scratch database.
    The corrupt file fails with the same message. An intact file fails with a different one, because it was not written
    for ingestion.
    """
    reason = _REASON_PATTERN.search(str(error))
    if reason is None:
        return None
    scratch_dir = database.with_name("inspect")
    shutil.rmtree(scratch_dir, ignore_errors=True)
    with contextlib.suppress(Exception):  # Best effort: the result only improves an error message.
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        scratch_db = Rdict(str(scratch_dir), options)
        try:
            for sst_file in sorted(database.glob("*.sst"))[:_MAX_PROBED_FILES]:
                if _ingest_error(scratch_db, sst_file) == reason[1]:
                    return sst_file
        finally:
            scratch_db.close()
            shutil.rmtree(scratch_dir, ignore_errors=True)
    return None


def find_failed_file(database: Path, operation: str, error: BaseException) -> Path | None:
    """Return the file that a failed operation accessed, for errors in which RocksDB does not name it."""
    sst_file = find_corrupt_sst(database, error)
    if sst_file is None and operation == "sync":
        # RocksDB reports "Writer has previous error" if a background WAL sync failed before this one.
        return next(reversed(list_nonempty_wals(database)), None)
    return sst_file


def _ingest_error(scratch_db: Rdict, sst_file: Path) -> str:
    try:
        scratch_db.ingest_external_file([str(sst_file)])
    except Exception as error:
        return str(error)
    return ""
