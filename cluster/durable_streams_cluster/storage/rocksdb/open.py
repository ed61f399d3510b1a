"""RocksDB options, and crash recovery that verifies that no synced batch was lost."""

import contextlib
import logging
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.limits import MIB, STORE_OPEN_FILES
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.kv import Family
from durable_streams_cluster.storage.rocksdb.corruption import describe, full_wals, wals
from durable_streams_cluster.storage.rocksdb.lsm_levels import FANOUT, REFUSES_WITH, REWRITTEN_WITH, table_bytes
from durable_streams_cluster.storage.rocksdb.reclaim import MARK
from durable_streams_cluster.storage.rocksdb.wal_recovery import (
    FAMILY_TURN,
    FIRST_TURNS,
    NEXT_STEP,
    check_families,
    check_turns,
    find_damage,
    find_pitfall,
    read_current,
    turn_key,
)

TURNS: Final = "default"
"""The column family of the batch sequence keys. The default one always exists, and WAL records omit its ID."""

FAMILIES: Final = {Family.LOG: "log", Family.DATA: "data"}

WRITE_BUFFER: Final = 1024 * MIB
"""The memtable size in bytes at which RocksDB would switch the memtable and WAL on its own.

``RocksKv`` stalls writes long before that. The value is no larger because a RocksDB build with fallocate preallocates
1.1 times this size for each WAL file.
"""

_NEVER: Final = 1 << 50

_log: Final = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Setup:
    """The parameters from which the RocksDB options are derived. All column families share one block cache."""

    cache_bytes: int
    flush_bytes: int
    """The flush threshold. SST file and level sizes scale with it, so compactions fit in the ``DiskPlan`` reserve."""
    compacting: bool = True
    """False if disk space is too low to start with compactions. ``disk_guard`` enables them later."""

    def open(self, path: Path, mode: DBRecoveryMode, *, read_only: bool = False, wal_dir: Path | None = None) -> Rdict:
        """Open RocksDB at ``path``. RocksDB errors are raised as a bare ``Exception``."""
        cache = Cache(self.cache_bytes)
        options = _database_options(mode)
        if wal_dir is not None:
            options.set_wal_dir(str(wal_dir))
        families = {FAMILIES[Family.LOG]: _log_options(cache), FAMILIES[Family.DATA]: _data_options(cache)}
        families[TURNS] = _log_options(cache)
        for family in families.values():
            # A compaction covers at most four level 0 files and level 1, or one file and ten of the next level.
            family.set_max_bytes_for_level_base(max(2 * self.flush_bytes, 4 * MIB))
            family.set_target_file_size_base(table_bytes(self.flush_bytes))
            # The default would let ``reclaim`` compact 25 files at once.
            family.set_max_compaction_bytes(FANOUT * table_bytes(self.flush_bytes))
            family.set_disable_auto_compactions(not self.compacting)
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        return Rdict(str(path), options, families, access)


def open_checked(path: Path, setup: Setup, durable_turn: int) -> tuple[Rdict, int]:
    """Open the database for writing and verify it. Create it if it has never been used.

    The database is first verified in read-only mode, because opening it for writing discards the WAL. A rejected
    database therefore stays unchanged.

    Args:
        path: The RocksDB directory.
        setup: The RocksDB parameters.
        durable_turn: The sequence number of the last batch known to be synced, or 0.

    Returns:
        The database and the sequence number of its last batch, which is durable.

    Raises:
        CorruptData: A batch up to ``durable_turn`` is missing, or RocksDB reports corruption.
    """
    if not _is_used(path, durable_turn):
        # Remove anything, valid or not, that an earlier start left before it wrote the initial keys.
        shutil.rmtree(path, ignore_errors=True)
        return _create(path, setup), 0
    mode, turn = _judge(path, setup, durable_turn)
    try:
        database = setup.open(path, mode)
    except Exception as error:
        raise _refusal(path, error) from error
    found = _newest_turn(database, path)
    if found is None:  # Power was lost after the database was created and before its initial keys were written.
        _write_first_turns(database)
    _check_families(database, path, turn)
    assert (found or 0) == turn, f"{path}: last batch is {found} in read-write mode but {turn} in read-only mode"
    return database, turn


def open_to_read(path: Path, setup: Setup, durable_turn: int) -> Rdict:
    """Open the database read-only, with the same content that ``open_checked`` would recover.

    The only possible modification is the truncation of unsynced bytes, which a normal start would also perform.

    Raises:
        CorruptData: A synced batch is missing, RocksDB reports corruption, or the database was never used.
    """
    if not _is_used(path, durable_turn):
        raise CorruptData(f"{path} is empty: the database was never used")
    mode, _ = _judge(path, setup, durable_turn)
    try:
        return setup.open(path, mode, read_only=True)
    except Exception as error:
        raise _refusal(path, error) from error


def _is_used(path: Path, durable_turn: int) -> bool:
    """Return whether the database was ever written to. Raise ``CorruptData`` if it was and is now missing."""
    made, holds_data = (path / "CURRENT").exists(), _holds_data(path)
    if not made and durable_turn:
        raise CorruptData(f"{path} contains no database although batch {durable_turn} was synced. {NEXT_STEP}")
    if not made and holds_data:
        raise CorruptData(f"{path / 'CURRENT'} is missing although data files exist. {NEXT_STEP}")
    return bool(durable_turn) or holds_data


def _judge(path: Path, setup: Setup, durable_turn: int) -> tuple[DBRecoveryMode, int]:
    """Run ``_inspect``. If it fails, try to truncate a corrupt MANIFEST tail and run it again."""
    try:
        return _inspect(path, setup, durable_turn)
    except StorageError:
        if not _cut_manifest(path, setup, durable_turn):
            raise
    return _inspect(path, setup, durable_turn)


def _holds_data(path: Path) -> bool:
    """Return whether any data files exist. The initial keys are flushed to an SST file before first use."""
    return any(path.glob("*.sst")) or bool(full_wals(path))


def _cut_pitfall(path: Path, setup: Setup, durable_turn: int) -> None:
    """Truncate a WAL at a record that RocksDB would mishandle (``find_pitfall``), unless synced data would be lost."""
    manifest = read_current(path)
    if (at := find_pitfall(manifest)) is not None:
        raise CorruptData(f"{manifest} is corrupt at byte {at}. {NEXT_STEP}")
    logs = wals(path)
    for place, wal in enumerate(logs):
        at = find_pitfall(wal)
        if at is None:
            continue
        if any(later.stat().st_size for later in logs[place + 1 :]):
            # A WAL is synced completely before the next one is created.
            raise CorruptData(f"{wal} is corrupt at byte {at} and is not the newest WAL. {NEXT_STEP}")
        turn = _turn_when_cut(path, setup, wal, at)
        if turn < durable_turn:
            raise CorruptData(
                f"{wal} is corrupt at byte {at}: batch {durable_turn} was synced, but the store ends at batch {turn}. "
                f"{NEXT_STEP}"
            )
        _warn(f"{wal} is corrupt at byte {at}", durable_turn, turn)
        _truncate(wal, at)


def _turn_when_cut(path: Path, setup: Setup, damaged: Path, at: int) -> int:
    """Return the last batch that would survive truncating ``damaged`` at byte ``at``, without modifying it."""
    with _aside(path, wals(path), {damaged: at}) as aside:
        try:
            database = setup.open(path, DBRecoveryMode.point_in_time(), read_only=True, wal_dir=aside)
            try:
                return _newest_turn(database, path) or 0
            finally:
                database.close()
        except StorageError:
            raise
        except Exception as error:
            raise _refusal(path, error) from error


@contextlib.contextmanager
def _aside(path: Path, files: Iterable[Path], cut: Mapping[Path, int]) -> Iterator[Path]:
    """Yield a scratch directory with hard links to ``files``, for a read-only trial open.

    Files in ``cut`` are instead copied up to the given length.
    """
    aside = path.with_name("inspect")
    shutil.rmtree(aside, ignore_errors=True)
    aside.mkdir()
    try:
        for file in files:
            if file not in cut:
                (aside / file.name).hardlink_to(file)
                continue
            with file.open("rb") as source, (aside / file.name).open("wb") as target:
                target.write(source.read(cut[file]))
        yield aside
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def _cut_manifest(path: Path, setup: Setup, durable_turn: int) -> bool:
    """Truncate the MANIFEST at its first corrupt record, provided that every synced batch is still recovered.

    RocksDB tolerates a torn last record, but rejects other effects of a power loss on unsynced bytes. At worst, the
    truncation discards the record of a flush or compaction, whose input files are kept until that record is synced. If
    those files are gone, the truncated database either fails to open or lacks batches. This is detectable because the
    sequence keys are flushed after the other data of the same batches: flushes start in that order and run one at a
    time.

    Returns:
        Whether the MANIFEST was truncated.
    """
    manifest = read_current(path)
    at = min((at for at in (find_damage(manifest), find_pitfall(manifest)) if at is not None), default=None)
    if at is None:
        return False
    logs = wals(path)
    cut = {wal: end for wal in logs if (end := find_pitfall(wal)) is not None}
    with _aside(path, [path / "CURRENT", manifest, *path.glob("*.sst"), *logs], cut | {manifest: at}) as aside:
        try:
            database = setup.open(aside, DBRecoveryMode.point_in_time(), read_only=True)
            try:
                turn = _newest_turn(database, path) or 0
                _check_families(database, path, turn)
            finally:
                database.close()
        except Exception:  # The caller's error, from the untruncated file, is more informative.
            return False
    if turn < durable_turn:
        return False
    _warn(f"{manifest} is corrupt at byte {at}", durable_turn, turn)
    _truncate(manifest, at)
    return True


def _truncate(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)
        os.fsync(file.fileno())


def _warn(damage: str, durable_turn: int, turn: int) -> None:
    _log.warning(
        "discarding a corrupt unsynced tail, which is expected after a power loss",
        extra={"fields": {"detail": damage, "synced_batch": durable_turn, "recovered_batch": turn}},
    )


def _inspect(path: Path, setup: Setup, durable_turn: int) -> tuple[DBRecoveryMode, int]:
    """Return a WAL recovery mode that loses no synced batch, and the last batch that this mode recovers."""
    _cut_pitfall(path, setup, durable_turn)
    mode = DBRecoveryMode.tolerate_corrupted_tail_records()
    damage = None
    try:
        database = setup.open(path, mode, read_only=True)
    except Exception as refused:
        # Either synced bytes are corrupt, or a power loss left a hole in unsynced bytes. The last batch before the
        # corruption distinguishes the two cases.
        damage = describe(path, refused)
        mode = DBRecoveryMode.point_in_time()
        try:
            database = setup.open(path, mode, read_only=True)
        except Exception as error:
            raise _refusal(path, error) from error
    try:
        turn = _newest_turn(database, path) or 0
        _check_families(database, path, turn)
    finally:
        database.close()
    if turn < durable_turn:
        left = ", ".join(wal.name for wal in wals(path)) or "none"
        reason = damage or (
            f"in {path}, a WAL file is missing or truncated (found: {left}), or {read_current(path).name} is stale"
        )
        raise CorruptData(f"{reason}: batch {durable_turn} was synced, but the store ends at batch {turn}. {NEXT_STEP}")
    if damage is not None:
        _warn(damage, durable_turn, turn)
    return mode, turn


def _create(path: Path, setup: Setup) -> Rdict:
    try:
        database = setup.open(path, DBRecoveryMode.tolerate_corrupted_tail_records())
    except Exception as error:
        raise StorageError(f"cannot create {path}: {error}") from error
    _write_first_turns(database)
    return database


def _write_first_turns(database: Rdict) -> None:
    # Flush the keys to an SST file. If they were only in the WAL, losing the entire first WAL would go undetected.
    rows = WriteBatch(True)
    for turn in FIRST_TURNS:
        rows.put(turn_key(turn), b"")
    for name in FAMILIES.values():
        rows.put(FAMILY_TURN, (0).to_bytes(8, "big"), database.get_column_family_handle(name))
    database.write(rows)
    database.flush_wal(True)
    for family in (*map(database.get_column_family, FAMILIES.values()), database):
        family.flush(True)


def _newest_turn(database: Rdict, path: Path) -> int | None:
    """Return the sequence number of the last batch, or None if the database has never been written to."""
    keys = []
    try:
        cursor = database.iter(ReadOptions())
        cursor.seek_to_first()
        while cursor.valid() and (key := cursor.key()) < MARK:
            keys.append(key)
            cursor.next()
        cursor.status()
        logs = [wal.name for wal in full_wals(path)]
        return check_turns(keys, read_current(path), logs) if keys else None
    except CorruptData:
        raise
    except Exception as error:
        raise _refusal(path, error) from error


def _check_families(database: Rdict, path: Path, turn: int) -> None:
    try:
        found = {name: database.get_column_family(name).get(FAMILY_TURN) for name in FAMILIES.values()}
    except Exception as error:
        raise _refusal(path, error) from error
    check_families(found, turn, read_current(path))


def _refusal(path: Path, error: Exception) -> StorageError:
    text = str(error)
    if "orruption" in text or "No such file" in text:
        return CorruptData(f"{describe(path, error)}. {NEXT_STEP}")
    if io_errors.is_full(error):
        return StorageError(f"cannot open {path}: {text}. {io_errors.NO_ROOM}")
    return StorageError(f"cannot open {path}: {text}. {io_errors.UNREADABLE}")


def write_options() -> WriteOptions:
    """Return options for unsynced writes that fail on a write stall, because a delayed write would hold the GIL."""
    options = WriteOptions()
    options.sync = False
    options.no_slowdown = True
    return options


def _database_options(mode: DBRecoveryMode) -> Options:
    options = _log_options(None)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_wal_recovery_mode(mode)
    options.set_paranoid_checks(True)
    # If RocksDB switches the WAL on its own, it leaves the old file unsynced. The possible triggers are a full
    # memtable, this limit on the total WAL size, the two limits on the total memtable size (off by default) and a
    # flush. See RocksKv.flush.
    options.set_max_total_wal_size(_NEVER)
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(MIB)  # Smooths the write-back of SST files. RocksKv syncs the WAL itself.
    options.set_avoid_unnecessary_blocking_io(True)  # Delete obsolete files in the background, not in a reader.
    options.set_max_open_files(STORE_OPEN_FILES)
    options.set_max_file_opening_threads(2)
    options.set_max_log_file_size(4 * MIB)
    options.set_keep_log_file_num(4)
    options.set_max_manifest_file_size(16 * MIB)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    return options


def _log_options(cache: Cache | None) -> Options:
    """Return options for the Raft log and sequence keys, which are rarely read, short-lived and uncompressed."""
    options = Options(raw_mode=True)
    options.set_write_buffer_size(WRITE_BUFFER)
    # One active memtable and two being flushed (``MemoryShares``). A further flush waits for the older of the two.
    options.set_max_write_buffer_number(3)
    # A flush blocks if it would bring level 0 to the slowdown trigger, and every sync then waits for that flush.
    options.set_level_zero_file_num_compaction_trigger(REWRITTEN_WITH)
    options.set_level_zero_slowdown_writes_trigger(REFUSES_WITH)
    options.set_level_zero_stop_writes_trigger(60)
    options.set_compression_type(DBCompressionType.none())
    if cache is not None:
        table = BlockBasedOptions()
        table.set_block_cache(cache)
        table.set_block_size(16 * 1024)
        table.set_bloom_filter(10, False)
        # Charge indexes and filters to the cache. Otherwise, they grow with the data outside the memory budget.
        table.set_cache_index_and_filter_blocks(True)
        # Partition indexes and filters. For an SST file of small streams they take half a MiB, which does not fit in
        # one of the 64 shards of a small cache and would be reread for every key. Measured with 250,000 streams, a
        # lookup takes 300 µs unpartitioned and 3 µs partitioned.
        table.set_index_type(BlockBasedIndexType.two_level_index_search())
        table.set_partition_filters(True)
        table.set_pin_top_level_index_and_filter(True)
        table.set_pin_l0_filter_and_index_blocks_in_cache(True)
        options.set_block_based_table_factory(table)
    return options


def _data_options(cache: Cache) -> Options:
    """Return options for stream data, which is long-lived and read sequentially.

    Blob files are not used. With 16 KiB values they reduced the bytes written by 20 % (4.1 GB instead of 5.1 GB to
    store 1.57 GB), but a full scan took twice as long and deleted streams freed no space. SST files without values are
    too small for RocksDB to ever compact, so it never garbage-collects the blobs that they reference.
    """
    options = _log_options(cache)
    # Small streams are deleted key by key, so compact files with long runs of tombstones early. ``reclaim`` handles
    # large streams. The deletion ratio trigger is off: half of a memtable that is flushed early can be tombstones
    # (three of six keys), which would compact the files below it every time (measured: 100 MB for 20 kB deleted).
    options.add_compact_on_deletion_collector_factory(1024, 512, 0)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_bottommost_compression_type(DBCompressionType.zstd())
    return options
