"""Offline inspection of data directories, and unsafe recovery of one of them as a new single-node cluster."""

import contextlib
import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import DiskPlan, Limits
from durable_streams_cluster.common.threads import compute
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica import unsafe_recovery
from durable_streams_cluster.replica.bootstrap import derive_cluster_id
from durable_streams_cluster.replica.unsafe_recovery import DataDirInfo, LogSummary
from durable_streams_cluster.storage import codecs, identity, keys, quarantine
from durable_streams_cluster.storage.ballast import stat_disk
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.data_dir import is_shard_data_dir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import BallastTooSmall, ColumnFamily, Kv, KvView, WriteBatch, WriteStalled
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS
from durable_streams_cluster.streams.objects import ObjectRow, PrefixClaim
from durable_streams_cluster.streams.offloading import change_prefix
from durable_streams_cluster.streams.recovery import RestorePoint

STALL_POLL_S: Final = 0.02
_UNREADABLE_ADVICE: Final = (
    "Next step: run this command as the node's user, on a healthy disk that is mounted read-write, with the newest "
    "build that ran on the directory. Leave it out of this command only if it is permanently unreadable: any data "
    "that exists only there will be lost"
)


class RecoveryResult(NamedTuple):
    """The result of recovering a data directory."""

    before: DataDirInfo
    """The state of the directory before recovery."""
    identity: StoredIdentity
    """The directory's new identity."""
    identity_file_error: str = ""
    """The error that prevented updating the ``identity`` file, or empty. The next start retries the update."""


def inspect_data_dir(path: Path) -> DataDirInfo:
    """Read a whole data directory and report its contents or its corruption.

    Only definite corruption is reported as such. A store that cannot be read, or that needs another build, may still be
    intact, and the cluster may need it to regain a quorum without data loss. See ``ReadOnlyStore`` for the files that
    inspection writes.

    Raises:
        ConfigError: The path is not a data directory.
        DataDirLocked: Another process is using the directory.
        StorageError: It cannot be determined whether the directory is intact.
    """
    try:
        if not _exists(path / "identity") and not _exists(path / "db"):
            if shard := min(filter(is_shard_data_dir, path.glob("*")), default=None):
                raise ConfigError(f"{path} holds several shards. Next step: pass the directory of one, such as {shard}")
            raise ConfigError(f"{path} is not a data directory. Next step: pass the --data-dir of a stopped node")
        return _inspect(path)
    except DataDirLocked:
        raise
    except (StorageError, OSError) as error:
        # Drop the error's own advice, which is meant for a running node.
        cause = error.diagnosis if isinstance(error, StorageError) else error
        raise StorageError(f"cannot determine whether {path} is intact: {cause}. {_UNREADABLE_ADVICE}") from error


def _inspect(path: Path) -> DataDirInfo:
    stored_identity = None
    try:
        if not _exists(path / "db"):
            stored_identity = IdentityFile(path).read()
            is_lost = stored_identity is None or stored_identity.bootstrapped
            corruption = f"the store {path / 'db'} is missing" if is_lost else ""
            return _build_report(path, stored_identity, corruption=corruption)
        _exists(path / "db" / "CURRENT")  # Called only to raise OSError if the store is inaccessible.
        with contextlib.closing(ReadOnlyStore.open(path)) as kv:
            stored_identity = _read_identity(path, kv)
            quarantine.check_not_marked(path)
            summary = None
            if stored_identity.bootstrapped:
                summary = unsafe_recovery.inspect_log(kv, stored_identity.initial_membership)
            unsafe_recovery.verify_data(kv)
            objects = tuple(row for row in StreamReader(kv).object_rows(0) if row.is_live)
            return replace(_build_report(path, stored_identity, summary), objects=objects)
    except CorruptData as error:
        return _build_report(path, stored_identity or _try_read_identity_file(path), corruption=error.diagnosis)


def _exists(path: Path) -> bool:
    """Return whether ``path`` exists. Unlike ``Path.exists`` in Python 3.14, raise OSError if it is inaccessible."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


async def is_object_intact(bucket: Bucket, row: ObjectRow) -> bool:
    """Download an object, and return whether it exists and matches its checksum. Raises Unavailable."""
    content = await bucket.get(row.path, 0, row.size)
    digest = await compute(hashlib.sha256, content)
    return digest.digest() == row.sha256


def open_store(path: Path) -> RocksKv:
    """Open or create the store in an existing directory, with the default limits. Raises StorageError."""
    plan = DiskPlan.for_disk(limits := Limits(), stat_disk(path).total_bytes)
    return RocksKv.open(path, memory_budget=limits.memory_budget, flush_bytes=plan.flush_bytes, plan=plan)


def write_blocking(kv: Kv, batch: WriteBatch) -> None:
    """Write a batch to a store that has no driver. Flush it when that is due, and wait for any write stall to end."""
    while True:
        if kv.flush_due():
            kv.flush()
        try:
            return kv.write(batch)
        except BallastTooSmall:
            kv.sync()
        except WriteStalled:
            space = kv.check_health()
            if space is not None and space.free_bytes < space.reserve_bytes:  # Compactions may never catch up.
                raise StorageError("the disk is almost full. Next step: free some space and run this again") from None
            SystemClock().sleep(STALL_POLL_S)


def recover(
    report: DataDirInfo,
    randrange: Callable[[int], int],
    name: str | None = None,
    restore_point: RestorePoint | None = None,
    claim: PrefixClaim | None = None,
    copied: Sequence[ObjectRow] = (),
) -> RecoveryResult:
    """Turn an inspected data directory into a new single-node cluster.

    Recovery is atomic because it writes a single batch. The ``identity`` file is updated afterwards. If that fails, for
    example on a full disk, recovery still succeeds and the next start updates the file.

    Args:
        report: The result of inspecting the directory.
        randrange: Returns a random integer below its argument.
        name: The new node name. Defaults to the current one.
        restore_point: Set if the directory is from a backup.
        claim: The prefix and the bucket URL of a restored cluster.
        copied: The new rows of the objects that the caller has put under that prefix. All others are inherited.

    Raises:
        DataDirLocked: Another process is using the directory.
        StorageError: The directory has changed since the inspection, or cannot be written.
        ValueError: No new offset generation can be chosen; see ``skip_lost_generations``.
    """
    path = Path(report.directory)
    kv = open_store(path)
    try:
        stored_identity = _read_identity(path, kv)
        summary = unsafe_recovery.inspect_log(kv, stored_identity.initial_membership)
        if (stored_identity.instance_id, summary) != (report.instance_id, report.summary):
            raise StorageError(
                f"{path} has changed since it was inspected. Nothing was modified. Next step: run the command again"
            )
        new_identity, batch = _build_recovery_batch(
            kv, stored_identity, summary, randrange, NodeId(name or stored_identity.node), restore_point
        )
        if claim is not None:
            _claim_prefix(kv, batch, copied, replace(claim, cluster=new_identity.cluster))
        write_blocking(kv, batch)
        kv.sync()
        identity_file_error = _try_write_identity(path, new_identity)
    finally:
        kv.close()
    return RecoveryResult(report, new_identity, identity_file_error)


def _try_write_identity(path: Path, new_identity: StoredIdentity) -> str:
    try:
        IdentityFile(path).write(new_identity)
    except StorageError as error:
        return str(error)
    return ""


def _build_recovery_batch(
    kv: KvView,
    stored_identity: StoredIdentity,
    summary: LogSummary,
    randrange: Callable[[int], int],
    name: NodeId,
    restore_point: RestorePoint | None,
) -> tuple[StoredIdentity, WriteBatch]:
    old_member = summary.membership.member(stored_identity.node)
    member = Member(name, randrange(2**63 - 1) + 1, old_member.address if old_member is not None else "")
    # A recovered directory may be a copy, and keeps the addresses of the other shards. A restored one has none.
    address = stored_identity.address if restore_point is None else ""
    cluster = derive_cluster_id((member,))
    new_identity = StoredIdentity(name, member.instance_id, cluster, bootstrapped=True, address=address)
    batch = unsafe_recovery.force_new_cluster(kv, summary, member, randrange(MAX_LOST_GENERATIONS), restore_point)
    batch.put(ColumnFamily.LOG, keys.INSTANCE_ID, member.instance_id.to_bytes(8, "big"))
    batch.put(ColumnFamily.LOG, keys.RECOVERED_IDENTITY, identity.encode(new_identity))
    return new_identity, batch


def _claim_prefix(kv: KvView, batch: WriteBatch, copied: Sequence[ObjectRow], claim: PrefixClaim) -> None:
    """Stage the claim of a new prefix, and the rows of the objects that were copied there."""
    view = StreamReader(kv)
    state = change_prefix(view.bucket_state(), claim)
    inherited_objects = state.live_objects - len(copied)
    # A resumed restore may have claimed the same prefix before.
    old_prefixes = tuple(prefix for prefix in state.old_prefixes if prefix != claim.prefix)
    state = replace(state, inherited_objects=inherited_objects, old_prefixes=old_prefixes if inherited_objects else ())
    for row in copied:
        batch.put(ColumnFamily.DATA, keys.object_row(view.epoch, row.number), codecs.encode_object_row(row))
    batch.put(ColumnFamily.DATA, keys.bucket_state(view.epoch), codecs.encode_bucket_state(state))


def _read_identity(path: Path, kv: KvView) -> StoredIdentity:
    stored_identity = IdentityFile(path).read()
    if stored_identity is None:
        raise CorruptData(f"{path / 'identity'} is missing, so the node name and cluster ID are unknown")
    stored_identity = identity.read_recovered_identity(kv, stored_identity) or stored_identity
    store_instance_id = kv.get(ColumnFamily.LOG, keys.INSTANCE_ID)
    if store_instance_id is not None and store_instance_id != stored_identity.instance_id.to_bytes(8, "big"):
        raise CorruptData(f"the store in {path} and its 'identity' file belong to different data directories")
    return stored_identity


def _try_read_identity_file(path: Path) -> StoredIdentity | None:
    try:
        return IdentityFile(path).read()
    except StorageError:
        return None


def _build_report(
    path: Path, stored_identity: StoredIdentity | None, summary: LogSummary | None = None, corruption: str = ""
) -> DataDirInfo:
    if stored_identity is None:
        return DataDirInfo(str(path), corruption=corruption)
    cluster = stored_identity.cluster if stored_identity.bootstrapped else ""
    return DataDirInfo(str(path), stored_identity.node, stored_identity.instance_id, cluster, summary, corruption)
