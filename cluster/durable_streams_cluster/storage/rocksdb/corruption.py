"""Identification of the corrupt file when RocksDB does not name it. RocksDB names it only for most SST blocks."""

import contextlib
import re
import shutil
from pathlib import Path
from typing import Final

from rocksdict import Options, Rdict

_NAMED: Final = re.compile(r"/\S*/(?:\d+\.sst|MANIFEST-\d+)")
_TABLE: Final = re.compile(r"\d+\.sst")
_REASON: Final = re.compile(r"(Corruption: [^/]*?)(?:  The file .*)?$")
_MOST_TABLES: Final = 10_000
"""Maximum number of SST files to probe. One probe takes less than a millisecond."""


def wals(database: Path) -> list[Path]:
    """Return the WAL files, oldest first."""
    # Ignore unrelated *.log files.
    return sorted((wal for wal in database.glob("*.log") if wal.stem.isdecimal()), key=lambda wal: int(wal.stem))


def full_wals(database: Path) -> list[Path]:
    """Return the non-empty WAL files, oldest first. RocksDB may delete old ones concurrently."""
    found = []
    for wal in wals(database):
        with contextlib.suppress(FileNotFoundError):
            if wal.stat().st_size:
                found.append(wal)
    return found


def describe(database: Path, error: BaseException) -> str:
    """Return a message that names the corrupt file in ``database`` and quotes RocksDB's error."""
    table = None if _TABLE.search(str(error)) else find_table(database, error)
    named = _NAMED.search(str(error))
    if table is None and named is not None:
        return f"{named[0]} is corrupt ({error})"
    logs = " or ".join(map(str, full_wals(database)))
    return f"{table or logs or database} is corrupt ({error})"


def find_table(database: Path, error: BaseException) -> Path | None:
    """Return the SST file whose corrupt metadata caused ``error``, or None if it cannot be identified.

    RocksDB opens SST files while it reads the MANIFEST, or on first access. If that fails, it reports the problem
    without the file name, or even blames the MANIFEST. This function tries to ingest each file into a scratch database.
    The corrupt file fails with the same message. An intact file fails with a different one, because it was not written
    for ingestion.
    """
    reason = _REASON.search(str(error))
    if reason is None:
        return None
    aside = database.with_name("inspect")
    shutil.rmtree(aside, ignore_errors=True)
    with contextlib.suppress(Exception):  # Best effort: the result only improves an error message.
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        other = Rdict(str(aside), options)
        try:
            for table in sorted(database.glob("*.sst"))[:_MOST_TABLES]:
                if _says(other, table) == reason[1]:
                    return table
        finally:
            other.close()
            shutil.rmtree(aside, ignore_errors=True)
    return None


def find_file(database: Path, call: str, error: BaseException) -> Path | None:
    """Return the file that a failed operation accessed, for errors in which RocksDB does not name it."""
    table = find_table(database, error)
    if table is None and call == "sync":  # "Writer has previous error": a background WAL sync failed before this one.
        return next(reversed(full_wals(database)), None)
    return table


def _says(other: Rdict, table: Path) -> str:
    try:
        other.ingest_external_file([str(table)])
    except Exception as error:
        return str(error)
    return ""
