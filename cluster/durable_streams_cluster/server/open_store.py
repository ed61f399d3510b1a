"""Open a data directory, validate its identity against its store, and handle a corrupt store."""

import logging
from dataclasses import replace
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

from durable_streams_cluster.common.errors import ConfigError, CorruptData, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import DiskPlan
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import cluster_of
from durable_streams_cluster.storage import keys, quarantine
from durable_streams_cluster.storage.ballast import measure
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity, recovered
from durable_streams_cluster.storage.kv import Family, Kv, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore

log = logging.getLogger(__name__)


class CorruptStore(NamedTuple):
    """A store that cannot be used: the identity that its directory had, and the corruption that was found."""

    identity: StoredIdentity
    reason: str


class Opened(NamedTuple):
    """An open data directory, locked by this process."""

    config: Config
    """The configuration, with its limits adjusted to the size of the disk."""
    stored: StoredIdentity
    file: IdentityFile
    kv: RocksKv


def open_directory(config: Config) -> Opened:
    """Open the store and load its identity.

    Raises:
        DataDirLocked, StorageError: The store cannot be opened.
        ConfigError: See :func:`identity`.
        CorruptData: The store is corrupt, is marked as corrupt, or does not match the identity file.
    """
    place = Path(config.data_dir)
    file = IdentityFile(place)
    quarantine.check(place)
    config, kv = open_store(config)
    try:
        return Opened(config, identity(config, kv, file), file, kv)
    except BaseException:
        kv.close()
        raise


def open_alone(config: Config) -> Opened:
    """Open the data directory of a node without peers. A new directory bootstraps a single-node cluster.

    Raises:
        ConfigError: The directory belongs to a cluster with other members.
        DataDirLocked, StorageError, CorruptData: See :func:`open_directory`.
    """
    opened = open_directory(config)
    try:
        stored = opened.stored
        if not stored.begun:
            stored = _begun_alone(stored.node, stored.incarnation)
            opened.file.write(stored)
        _check_alone(config, opened.kv, stored)
    except BaseException:
        opened.kv.close()
        raise
    return opened._replace(stored=stored)


def _check_alone(config: Config, kv: Kv, stored: StoredIdentity) -> None:
    membership = StreamStore(kv).membership() or stored.first_membership
    if membership.nodes != (stored.node,):
        names = ", ".join(membership.nodes) or "members not known yet"
        raise ConfigError(
            f"{config.data_dir} belongs to a multi-node cluster ({names}), but an embedded node cannot have peers. "
            "Next step: run it with durable-streams serve, or use an empty directory"
        )


def note_damage(config: Config, damage: CorruptData, *, others: bool = False) -> StoredIdentity | None:
    """Mark a cluster member's store as corrupt, so that it is never used again, even if repair must wait.

    Args:
        config: The node's configuration.
        damage: The corruption, detected at startup or while running.
        others: Whether the running node has peers. A stale data directory may predate them and list none.

    Returns:
        The directory's identity, or None if the store is not marked because there are no peers to restore it from.
    """
    place = Path(config.data_dir)
    former = IdentityFile(place).read_own(config.node)
    if former is None or not former.begun:
        return None
    if former.others or others:
        quarantine.mark(place, damage.finding)
    return former if quarantine.is_marked(place) else None


def check_repair(config: Config, former: StoredIdentity, damage: CorruptData) -> None:
    """Raise StorageError if this node cannot replace its corrupt store with data from its peers."""
    quarantine.check_room(Path(config.data_dir))
    if not former.others and not config.join and all(each.node == former.node for each in config.initial_cluster):
        raise CorruptData(
            f"the store in {config.data_dir} is unusable, and the directory has no address of another member. "
            "Next step: start this node with --join and the peer address of another member. "
            f"Cause: {damage.finding}"
        )


def open_store(config: Config) -> tuple[Config, RocksKv]:
    """Open the store, and return it with a configuration whose in-flight byte limit fits the disk."""
    limits, path = config.limits, Path(config.data_dir)
    try:
        plan = DiskPlan.of(limits, measure(path.absolute()).size)
    except OSError as error:
        raise StorageError(f"cannot determine the disk size of the data directory {path}: {error}") from error
    kv = RocksKv.open(path, memory_budget=limits.memory_budget, flush_bytes=plan.flush_bytes, plan=plan)
    return replace(config, limits=replace(limits, max_inflight_bytes=plan.inflight_bytes)), kv


def volatile(config: Config) -> StoredIdentity:
    """Return a new identity for an in-memory node, which is always a single-node cluster."""
    return _begun_alone(config.node, SystemRandom().getrandbits(63) or 1)


def _begun_alone(node: NodeId, incarnation: int) -> StoredIdentity:
    record = (Member(node, incarnation),)
    return StoredIdentity(node, incarnation, cluster_of(record), record, begun=True)


def identity(config: Config, kv: Kv, file: IdentityFile) -> StoredIdentity:
    """Load or create the directory's identity, and check that the identity file and the store agree.

    Raises:
        ConfigError: The directory is in the middle of a multi-node bootstrap, but the node is configured without peers.
        CorruptData: The identity file or the store is missing, or they belong to different directories.
    """
    stored = file.open(config.node, SystemRandom().getrandbits)
    if (since := recovered(kv, stored)) is not None:
        file.write(since)  # ``admin recover`` was interrupted before it wrote the file.
        stored = since
    found, used = kv.get(Family.LOG, keys.REPLICA), any(True for _ in kv.scan(Family.LOG, b"", b"\xff"))
    foreign = int.from_bytes(found, "big") != stored.incarnation if found is not None else used and not stored.begun
    if foreign:
        raise CorruptData(
            f"the store in {config.data_dir} does not match the file 'identity', or that file was lost. "
            "Next step: restore the file, or empty the directory so that the node rejoins its cluster"
        )
    if stored.begun and not used:
        # The instance ID is written to the store before the node joins, so an empty store has been wiped. Starting with
        # it would forget the node's votes and acknowledged entries.
        raise CorruptData(
            f"{config.data_dir} belongs to a member of cluster {stored.cluster}, but its store is empty. "
            "Next step: restore the store, or also delete the file 'identity' so that the node rejoins its cluster"
        )
    names = [member.node for member in config.initial_cluster]
    if len(stored.record) > 1 and not stored.begun and len(names) <= 1 and not config.join:
        raise ConfigError(
            f"{config.data_dir} was bootstrapping a cluster with {', '.join(each.node for each in stored.record)}, "
            "which may already be running. Next step: pass the same --initial-cluster as before, or use an empty "
            "--data-dir"
        )
    membership = StreamStore(kv).membership() or stored.first_membership
    if len(names) > 1 and len(stored.record) == 1 and membership.nodes == (stored.node,):
        # Not an error: a node that restarts with the new setting before any new member has joined must still start.
        log.warning(
            "data directory belongs to a single-node cluster; the other nodes of --initial-cluster will join it",
            extra={"fields": {"data_dir": config.data_dir, "initial_cluster_size": len(names)}},
        )
    own(kv, stored)
    return stored


def own(kv: Kv, stored: StoredIdentity) -> None:
    """Durably record the instance ID in the store. Call this before the node votes or acknowledges entries."""
    batch = WriteBatch()
    batch.put(Family.LOG, keys.REPLICA, stored.incarnation.to_bytes(8, "big"))
    kv.write(batch)
    kv.sync()
