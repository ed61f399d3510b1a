"""Open a data directory, validate its identity against its store, and handle a corrupt store."""

import logging
from dataclasses import dataclass, replace
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

from durable_streams_cluster.common.errors import ConfigError, CorruptData, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import DiskPlan
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import derive_cluster_id
from durable_streams_cluster.routing.assignment import check_assignment
from durable_streams_cluster.server.preflight import check_identity, check_layout
from durable_streams_cluster.storage import keys, quarantine
from durable_streams_cluster.storage.ballast import stat_disk
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity, read_recovered_identity
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore

log = logging.getLogger(__name__)


class CorruptStore(NamedTuple):
    """A store that cannot be used: the identity that its directory had, and the corruption that was found."""

    identity: StoredIdentity
    reason: str


@dataclass(frozen=True)
class NodeStorage[StoreT]:
    """The store and the identity that a node is built on. This process holds the lock of an open data directory."""

    config: Config
    """The configuration, with its limits adjusted to the size of the disk."""
    stored_identity: StoredIdentity
    file: IdentityFile | None
    """Persists the identity. None on an in-memory node, which cannot have peers."""
    kv: StoreT


def open_directory(config: Config) -> NodeStorage[Kv]:
    """Open the store and load its identity.

    Raises:
        DataDirLocked, StorageError: The store cannot be opened.
        ConfigError: See :func:`load_identity`.
        CorruptData: The store is corrupt, is marked as corrupt, or does not match the identity file.
    """
    path = Path(config.data_dir)
    file = IdentityFile(path)
    check_layout(config)
    quarantine.check_not_marked(path)
    config, kv = open_store(config)
    try:
        return NodeStorage(config, load_identity(config, kv, file), file, kv)
    except BaseException:
        kv.close()
        raise


def open_single_node(config: Config) -> NodeStorage[Kv]:
    """Open the data directory of a node without peers. A new directory bootstraps a single-node cluster.

    Raises:
        ConfigError: The directory belongs to a cluster with other members.
        DataDirLocked, StorageError, CorruptData: See :func:`open_directory`.
    """
    opened = open_directory(config)
    try:
        stored_identity = opened.stored_identity
        if not stored_identity.bootstrapped:
            stored_identity = _single_node_identity(stored_identity.node, stored_identity.instance_id)
            IdentityFile(Path(config.data_dir)).write(stored_identity)
        _check_single_node(config, opened.kv, stored_identity)
    except BaseException:
        opened.kv.close()
        raise
    return replace(opened, stored_identity=stored_identity)


def _check_single_node(config: Config, kv: Kv, stored_identity: StoredIdentity) -> None:
    membership = StreamStore(kv).membership() or stored_identity.initial_membership
    if membership.nodes != (stored_identity.node,):
        names = ", ".join(membership.nodes) or "members not known yet"
        raise ConfigError(
            f"{config.data_dir} belongs to a multi-node cluster ({names}), but an embedded node cannot have peers. "
            "Next step: run it with durable-streams serve, or use a new directory"
        )


def mark_corrupt(config: Config, corruption: CorruptData, *, has_peers: bool = False) -> StoredIdentity | None:
    """Mark a cluster member's store as corrupt, so that it is never used again, even if repair must wait.

    Args:
        config: The node's configuration.
        corruption: The corruption, detected at startup or while running.
        has_peers: Whether the running node has peers. The identity file of a stale data directory may not list them.

    Returns:
        The directory's identity, or None if the store is not marked because there are no peers to restore it from.
    """
    path = Path(config.data_dir)
    previous = IdentityFile(path).read_for_node(config.node)
    if previous is None or not previous.bootstrapped:
        return None
    if previous.peers or has_peers:
        quarantine.mark_corrupt(path, corruption.diagnosis)
    return previous if quarantine.is_marked_corrupt(path) else None


def check_repairable(config: Config, previous: StoredIdentity, corruption: CorruptData) -> None:
    """Raise StorageError if this node cannot replace its corrupt store with data from its peers."""
    quarantine.check_limit(Path(config.data_dir))
    if (
        not previous.peers
        and not config.join
        and all(member.node == previous.node for member in config.initial_cluster)
    ):
        raise CorruptData(
            f"the store in {config.data_dir} is unusable, and the directory has no address of another member. "
            "Next step: start this node with --join and the peer address of another member. "
            f"Cause: {corruption.diagnosis}"
        )


def open_store(config: Config) -> tuple[Config, RocksKv]:
    """Open the store, and return it with a configuration whose in-flight byte limit fits the disk."""
    limits = config.limits
    path = Path(config.data_dir)
    try:
        plan = DiskPlan.for_disk(limits, stat_disk(path.absolute()).total_bytes)
    except OSError as error:
        raise StorageError(f"cannot determine the disk size of the data directory {path}: {error}") from error
    kv = RocksKv.open(path, memory_budget=limits.memory_budget, flush_bytes=plan.flush_bytes, plan=plan)
    return replace(config, limits=replace(limits, max_inflight_bytes=plan.inflight_bytes)), kv


def open_in_memory(config: Config) -> NodeStorage[Kv]:
    """Create an empty store and a new identity for an in-memory node, which is always a single-node cluster."""
    return NodeStorage(
        config, _single_node_identity(config.node, SystemRandom().getrandbits(63) or 1), None, MemoryKv()
    )


def _single_node_identity(node: NodeId, instance_id: int) -> StoredIdentity:
    initial_members = (Member(node, instance_id),)
    return StoredIdentity(node, instance_id, derive_cluster_id(initial_members), initial_members, bootstrapped=True)


def load_identity(config: Config, kv: Kv, file: IdentityFile) -> StoredIdentity:
    """Load or create the directory's identity, and check that the identity file and the store agree.

    Raises:
        ConfigError: The data belongs to another shard number or shard count, or ``check_identity`` fails.
        CorruptData: The identity file or the store is missing, or they belong to different directories.
    """
    stored_identity = file.open(config.node, SystemRandom().getrandbits)
    if (recovered_identity := read_recovered_identity(kv, stored_identity)) is not None:
        file.write(recovered_identity)  # ``admin recover`` was interrupted before it wrote the file.
        stored_identity = recovered_identity
    stored_id = kv.get(ColumnFamily.LOG, keys.INSTANCE_ID)
    has_data = any(True for _ in kv.scan(ColumnFamily.LOG, b"", b"\xff"))
    is_mismatch = (
        int.from_bytes(stored_id, "big") != stored_identity.instance_id
        if stored_id is not None
        else has_data and not stored_identity.bootstrapped
    )
    if is_mismatch:
        raise CorruptData(
            f"the store in {config.data_dir} does not match the file 'identity', or that file was lost. "
            "Next step: restore the file, or start the node on a new --data-dir, so that it rejoins its cluster"
        )
    if stored_identity.bootstrapped and not has_data:
        # The instance ID is written to the store before the node joins, so an empty store has been wiped. Starting with
        # it would forget the node's votes and acknowledged entries.
        raise CorruptData(
            f"{config.data_dir} belongs to a member of cluster {stored_identity.cluster}, but its store is empty. "
            "Next step: restore the store, or start the node on a new --data-dir, so that it rejoins its cluster"
        )
    check_assignment(StreamStore(kv).committed.group_state(), config.shard, config.shards)
    check_identity(config, stored_identity)
    names = [member.node for member in config.initial_cluster]
    membership = StreamStore(kv).membership() or stored_identity.initial_membership
    if len(names) > 1 and len(stored_identity.initial_members) == 1 and membership.nodes == (stored_identity.node,):
        # Not an error: a node that restarts with the new setting before any new member has joined must still start.
        log.warning(
            "data directory belongs to a single-node cluster; the other nodes of --initial-cluster will join it",
            extra={"fields": {"data_dir": config.data_dir, "initial_cluster_size": len(names)}},
        )
    write_instance_id(kv, stored_identity)
    return stored_identity


def write_instance_id(kv: Kv, stored_identity: StoredIdentity) -> None:
    """Durably record the instance ID in the store. Call this before the node votes or acknowledges entries."""
    batch = WriteBatch()
    batch.put(ColumnFamily.LOG, keys.INSTANCE_ID, stored_identity.instance_id.to_bytes(8, "big"))
    kv.write(batch)
    kv.sync()
