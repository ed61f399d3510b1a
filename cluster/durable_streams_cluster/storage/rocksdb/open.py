"""RocksDB options, and crash recovery that verifies that no synced batch was lost."""

import contextlib
import logging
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
from durable_streams_cluster.storage.data_dir import INSPECT_DIR
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.storage.rocksdb.blobs import enable_blob_files, verify_blob_files
from durable_streams_cluster.storage.rocksdb.corruption import describe_corruption, list_nonempty_wals, list_wals
from durable_streams_cluster.storage.rocksdb.lsm_levels import (
    FANOUT,
    L0_COMPACTION_TRIGGER,
    L0_SLOWDOWN_TRIGGER,
    target_file_bytes,
)
from durable_streams_cluster.storage.rocksdb.reclaim import MARKER_PREFIX
from durable_streams_cluster.storage.rocksdb.wal_recovery import (
    FAMILY_SEQ_KEY,
    INITIAL_SEQS,
    RECOVERY_ADVICE,
    check_families,
    check_seq_keys,
    find_corrupt_record,
    find_unsafe_record,
    read_current,
    seq_key,
)
from durable_streams_common.fsync import full_fsync

SEQ_FAMILY: Final = "default"
"""The column family of the batch sequence keys. The default one always exists, and WAL records omit its ID."""

FAMILY_NAMES: Final = {ColumnFamily.LOG: "log", ColumnFamily.DATA: "data"}

WRITE_BUFFER_BYTES: Final = 1024 * MIB
"""The memtable size in bytes at which RocksDB would switch the memtable and WAL on its own.

``RocksKv`` stalls writes long before that. The value is no larger because a RocksDB build with fallocate preallocates
1.1 times this size for each WAL file.
"""

MAX_MANIFEST_BYTES: Final = 4 * MIB
"""The size above which RocksDB starts a new MANIFEST. Every erasure writes a key of this size."""

_UNLIMITED_BYTES: Final = 1 << 50

_log: Final = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RocksConfig:
    """The parameters from which the RocksDB options are derived. All column families share one block cache."""

    cache_bytes: int
    flush_bytes: int
    """The flush threshold. SST file and level sizes scale with it, so compactions fit in the ``DiskPlan`` reserve."""
    compaction_enabled: bool = True
    """False if disk space is too low to start with compactions. ``disk_guard`` enables them later."""

    def open(self, path: Path, mode: DBRecoveryMode, *, read_only: bool = False, wal_dir: Path | None = None) -> Rdict:
        """Open RocksDB at ``path``. RocksDB errors are raised as a bare ``Exception``."""
        cache = Cache(self.cache_bytes)
        options = _database_options(mode)
        if wal_dir is not None:
            options.set_wal_dir(str(wal_dir))
        families = {
            FAMILY_NAMES[ColumnFamily.LOG]: _log_options(cache),
            FAMILY_NAMES[ColumnFamily.DATA]: _data_options(cache, target_file_bytes(self.flush_bytes)),
        }
        families[SEQ_FAMILY] = _log_options(cache)
        for family in families.values():
            # A compaction covers at most four level 0 files and level 1, or one file and ten of the next level.
            family.set_max_bytes_for_level_base(max(2 * self.flush_bytes, 4 * MIB))
            family.set_target_file_size_base(target_file_bytes(self.flush_bytes))
            # The default would let ``reclaim`` compact 25 files at once.
            family.set_max_compaction_bytes(FANOUT * target_file_bytes(self.flush_bytes))
            family.set_disable_auto_compactions(not self.compaction_enabled)
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        return Rdict(str(path), options, families, access)


def open_verified(path: Path, config: RocksConfig, synced_seq: int) -> tuple[Rdict, int]:
    """Open the database for writing and verify it. Create it if it has never been used.

    The database is first verified in read-only mode, because opening it for writing discards the WAL. A rejected
    database therefore stays unchanged.

    Args:
        path: The RocksDB directory.
        config: The RocksDB parameters.
        synced_seq: The sequence number of the last batch known to be synced, or 0.

    Returns:
        The database and the sequence number of its last batch, which is durable.

    Raises:
        CorruptData: A batch up to ``synced_seq`` is missing, or RocksDB reports corruption.
    """
    if not _is_used(path, synced_seq):
        # Remove anything, valid or not, that an earlier start left before it wrote the initial keys.
        shutil.rmtree(path, ignore_errors=True)
        return _create(path, config), 0
    mode, seq = _plan_recovery(path, config, synced_seq)
    database = _open_existing(path, config, mode, read_only=False)
    recovered_seq = _read_last_seq(database, path)
    if recovered_seq is None:  # Power was lost after the database was created and before its initial keys were written.
        _write_initial_keys(database)
    _verify_families(database, path, seq)
    assert (recovered_seq or 0) == seq, (
        f"{path}: last batch is {recovered_seq} in read-write mode but {seq} in read-only mode"
    )
    return database, seq


def open_read_only(path: Path, config: RocksConfig, synced_seq: int) -> Rdict:
    """Open the database read-only, with the same content that ``open_verified`` would recover.

    The only possible modification is the truncation of unsynced bytes, which a normal start would also perform.

    Raises:
        CorruptData: A synced batch is missing, RocksDB reports corruption, or the database was never used.
    """
    if not _is_used(path, synced_seq):
        raise CorruptData(f"{path} is empty: the database was never used")
    mode, _ = _plan_recovery(path, config, synced_seq)
    return _open_existing(path, config, mode, read_only=True)


def _open_existing(path: Path, config: RocksConfig, mode: DBRecoveryMode, *, read_only: bool) -> Rdict:
    try:
        return config.open(path, mode, read_only=read_only)
    except Exception as error:
        raise _to_open_error(path, error) from error


def _is_used(path: Path, synced_seq: int) -> bool:
    """Return whether the database was ever written to. Raise ``CorruptData`` if it was and is now missing."""
    has_current = (path / "CURRENT").exists()
    has_data = _has_data_files(path)
    if not has_current and synced_seq:
        raise CorruptData(f"{path} contains no database although batch {synced_seq} was synced. {RECOVERY_ADVICE}")
    if not has_current and has_data:
        raise CorruptData(f"{path / 'CURRENT'} is missing although data files exist. {RECOVERY_ADVICE}")
    return bool(synced_seq) or has_data


def _plan_recovery(path: Path, config: RocksConfig, synced_seq: int) -> tuple[DBRecoveryMode, int]:
    """Run ``_choose_recovery_mode``. If it fails, try to truncate a corrupt MANIFEST tail and run it again."""
    try:
        return _choose_recovery_mode(path, config, synced_seq)
    except StorageError:
        if not _try_truncate_manifest(path, config, synced_seq):
            raise
    return _choose_recovery_mode(path, config, synced_seq)


def _has_data_files(path: Path) -> bool:
    """Return whether any data files exist. The initial keys are flushed to an SST file before first use."""
    return any(path.glob("*.sst")) or bool(list_nonempty_wals(path))


def _truncate_unsafe_wal_tail(path: Path, config: RocksConfig, synced_seq: int) -> None:
    """Truncate a WAL at a record that RocksDB would mishandle (``find_unsafe_record``).

    Raises:
        CorruptData: The truncation would lose synced data, or the MANIFEST has such a record.
    """
    manifest = read_current(path)
    if (offset := find_unsafe_record(manifest)) is not None:
        raise CorruptData(f"{manifest} is corrupt at byte {offset}. {RECOVERY_ADVICE}")
    wal_files = list_wals(path)
    for index, wal in enumerate(wal_files):
        offset = find_unsafe_record(wal)
        if offset is None:
            continue
        if any(later.stat().st_size for later in wal_files[index + 1 :]):
            # A WAL is synced completely before the next one is created.
            raise CorruptData(f"{wal} is corrupt at byte {offset} and is not the newest WAL. {RECOVERY_ADVICE}")
        seq = _last_seq_if_truncated(path, config, wal, offset)
        if seq < synced_seq:
            raise CorruptData(
                f"{wal} is corrupt at byte {offset}: batch {synced_seq} was synced, but the store ends at batch {seq}. "
                f"{RECOVERY_ADVICE}"
            )
        _log_discarded_tail(f"{wal} is corrupt at byte {offset}", synced_seq, seq)
        _truncate(wal, offset)


def _last_seq_if_truncated(path: Path, config: RocksConfig, corrupt_wal: Path, offset: int) -> int:
    """Return the last batch that would survive truncating ``corrupt_wal`` at byte ``offset``, without modifying it."""
    with _scratch_copy(path, list_wals(path), {corrupt_wal: offset}) as scratch_dir:
        try:
            database = config.open(path, DBRecoveryMode.point_in_time(), read_only=True, wal_dir=scratch_dir)
            with contextlib.closing(database):
                return _read_last_seq(database, path) or 0
        except StorageError:
            raise
        except Exception as error:
            raise _to_open_error(path, error) from error


@contextlib.contextmanager
def _scratch_copy(path: Path, files: Iterable[Path], truncate_at: Mapping[Path, int]) -> Iterator[Path]:
    """Yield a scratch directory with hard links to ``files``, for a read-only trial open.

    Files in ``truncate_at`` are instead copied up to the given length.
    """
    scratch_dir = path.with_name(INSPECT_DIR)
    shutil.rmtree(scratch_dir, ignore_errors=True)
    scratch_dir.mkdir()
    try:
        for file in files:
            if file not in truncate_at:
                (scratch_dir / file.name).hardlink_to(file)
                continue
            with file.open("rb") as source, (scratch_dir / file.name).open("wb") as target:
                target.write(source.read(truncate_at[file]))
        yield scratch_dir
    finally:
        shutil.rmtree(scratch_dir, ignore_errors=True)


def _try_truncate_manifest(path: Path, config: RocksConfig, synced_seq: int) -> bool:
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
    offset = min(
        (offset for offset in (find_corrupt_record(manifest), find_unsafe_record(manifest)) if offset is not None),
        default=None,
    )
    if offset is None:
        return False
    wal_files = list_wals(path)
    truncate_at = {wal: end for wal in wal_files if (end := find_unsafe_record(wal)) is not None}
    with _scratch_copy(
        path, [path / "CURRENT", manifest, *path.glob("*.sst"), *wal_files], truncate_at | {manifest: offset}
    ) as scratch_dir:
        try:
            database = config.open(scratch_dir, DBRecoveryMode.point_in_time(), read_only=True)
            seq = _verify_and_close(database, path)
        except Exception:  # The caller's error, from the untruncated file, is more informative.
            return False
    if seq < synced_seq:
        return False
    _log_discarded_tail(f"{manifest} is corrupt at byte {offset}", synced_seq, seq)
    _truncate(manifest, offset)
    return True


def _truncate(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)
        full_fsync(file.fileno())


def _log_discarded_tail(detail: str, synced_seq: int, seq: int) -> None:
    _log.warning(
        "discarding a corrupt unsynced tail, which is expected after a power loss",
        extra={"fields": {"detail": detail, "synced_batch": synced_seq, "recovered_batch": seq}},
    )


def _choose_recovery_mode(path: Path, config: RocksConfig, synced_seq: int) -> tuple[DBRecoveryMode, int]:
    """Return a WAL recovery mode that loses no synced batch, and the last batch that this mode recovers."""
    _truncate_unsafe_wal_tail(path, config, synced_seq)
    mode = DBRecoveryMode.tolerate_corrupted_tail_records()
    detail = None
    try:
        database = config.open(path, mode, read_only=True)
    except Exception as strict_error:
        # Either synced bytes are corrupt, or a power loss left a hole in unsynced bytes. The last batch before the
        # corruption distinguishes the two cases.
        detail = describe_corruption(path, strict_error)
        mode = DBRecoveryMode.point_in_time()
        database = _open_existing(path, config, mode, read_only=True)
    seq = _verify_and_close(database, path)
    if seq < synced_seq:
        wal_names = ", ".join(wal.name for wal in list_wals(path)) or "none"
        reason = detail or (
            f"in {path}, a WAL file is missing or truncated (found: {wal_names}), or {read_current(path).name} is stale"
        )
        raise CorruptData(
            f"{reason}: batch {synced_seq} was synced, but the store ends at batch {seq}. {RECOVERY_ADVICE}"
        )
    if detail is not None:
        _log_discarded_tail(detail, synced_seq, seq)
    return mode, seq


def _create(path: Path, config: RocksConfig) -> Rdict:
    try:
        database = config.open(path, DBRecoveryMode.tolerate_corrupted_tail_records())
    except Exception as error:
        raise StorageError(f"cannot create {path}: {error}") from error
    _write_initial_keys(database)
    return database


def _write_initial_keys(database: Rdict) -> None:
    # Flush the keys to an SST file. If they were only in the WAL, losing the entire first WAL would go undetected.
    batch = WriteBatch(True)
    for seq in INITIAL_SEQS:
        batch.put(seq_key(seq), b"")
    for name in FAMILY_NAMES.values():
        batch.put(FAMILY_SEQ_KEY, (0).to_bytes(8, "big"), database.get_column_family_handle(name))
    database.write(batch)
    database.flush_wal(True)
    for family in (*map(database.get_column_family, FAMILY_NAMES.values()), database):
        family.flush(True)


def _read_last_seq(database: Rdict, path: Path) -> int | None:
    """Return the sequence number of the last batch, or None if the database has never been written to."""
    keys = []
    try:
        cursor = database.iter(ReadOptions())
        cursor.seek_to_first()
        while cursor.valid() and (key := cursor.key()) < MARKER_PREFIX:
            keys.append(key)
            cursor.next()
        cursor.status()
        wal_files = [wal.name for wal in list_nonempty_wals(path)]
        return check_seq_keys(keys, read_current(path), wal_files) if keys else None
    except CorruptData:
        raise
    except Exception as error:
        raise _to_open_error(path, error) from error


def _verify_families(database: Rdict, path: Path, seq: int) -> None:
    try:
        family_seqs = {name: database.get_column_family(name).get(FAMILY_SEQ_KEY) for name in FAMILY_NAMES.values()}
    except Exception as error:
        raise _to_open_error(path, error) from error
    check_families(family_seqs, seq, read_current(path))


def _verify_and_close(database: Rdict, path: Path) -> int:
    """Verify a database that was opened for a trial recovery, close it, and return its last batch."""
    with contextlib.closing(database):
        seq = _read_last_seq(database, path) or 0
        _verify_families(database, path, seq)
        verify_blob_files(database.get_column_family(FAMILY_NAMES[ColumnFamily.DATA]), path)
        return seq


def _to_open_error(path: Path, error: Exception) -> StorageError:
    text = str(error)
    if "orruption" in text or "No such file" in text:
        return CorruptData(f"{describe_corruption(path, error)}. {RECOVERY_ADVICE}")
    if io_errors.is_disk_full(error):
        return StorageError(f"cannot open {path}: {text}. {io_errors.FREE_SPACE_ADVICE}")
    return StorageError(f"cannot open {path}: {text}. {io_errors.ACCESS_ADVICE}")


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
    options.set_max_total_wal_size(_UNLIMITED_BYTES)
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(MIB)  # Smooths the write-back of SST files. RocksKv syncs the WAL itself.
    options.set_avoid_unnecessary_blocking_io(True)  # Delete obsolete files in the background, not in a reader.
    options.set_max_open_files(STORE_OPEN_FILES)
    options.set_max_file_opening_threads(2)
    options.set_max_log_file_size(4 * MIB)
    options.set_keep_log_file_num(4)
    options.set_max_manifest_file_size(MAX_MANIFEST_BYTES)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    return options


def _log_options(cache: Cache | None) -> Options:
    """Return options for the Raft log and sequence keys, which are rarely read, short-lived and uncompressed."""
    options = Options(raw_mode=True)
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    # One active memtable and two being flushed (``MemoryShares``). A further flush waits for the older of the two.
    options.set_max_write_buffer_number(3)
    # A flush blocks if it would bring level 0 to the slowdown trigger, and every sync then waits for that flush.
    options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER)
    options.set_level_zero_slowdown_writes_trigger(L0_SLOWDOWN_TRIGGER)
    options.set_level_zero_stop_writes_trigger(60)
    options.set_compression_type(DBCompressionType.none())
    if cache is not None:
        table = BlockBasedOptions()
        table.set_block_cache(cache)
        table.set_block_size(16 * 1024)
        # There is no Bloom filter, because a lookup of a missing key must load the blocks that an iterator would read
        # there (``storage.prefetch``).
        # Charge indexes to the cache. Otherwise, they grow with the data outside the memory budget.
        table.set_cache_index_and_filter_blocks(True)
        # Partition indexes. For an SST file of small streams they take up to half a MiB, which does not fit in
        # one of the 64 shards of a small cache and would be reread for every key. Measured with 250,000 streams, a
        # lookup takes 300 µs unpartitioned and 3 µs partitioned.
        table.set_index_type(BlockBasedIndexType.two_level_index_search())
        table.set_pin_top_level_index_and_filter(True)
        table.set_pin_l0_filter_and_index_blocks_in_cache(True)
        options.set_block_based_table_factory(table)
    return options


def _data_options(cache: Cache, file_bytes: int) -> Options:
    """Return options for stream data, which is long-lived and read sequentially."""
    options = _log_options(cache)
    enable_blob_files(options, file_bytes)
    # Small streams are deleted key by key, so compact files with long runs of tombstones early. ``reclaim`` handles
    # large streams. The deletion ratio trigger is off: half of a memtable that is flushed early can be tombstones
    # (three of six keys), which would compact the files below it every time (measured: 100 MB for 20 kB deleted).
    options.add_compact_on_deletion_collector_factory(1024, 512, 0)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_bottommost_compression_type(DBCompressionType.zstd())
    return options
