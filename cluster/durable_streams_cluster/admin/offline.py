"""Offline inspection of data directories, and unsafe recovery of one of them as a new single-node cluster."""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from durable_streams_cluster.common.errors import ConfigError, CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import DiskPlan, Limits
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica import unsafe_recovery
from durable_streams_cluster.replica.bootstrap import cluster_of
from durable_streams_cluster.replica.unsafe_recovery import Found, Held
from durable_streams_cluster.storage import identity, keys, quarantine
from durable_streams_cluster.storage.ballast import measure
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.rocksdb.read_only import RocksLook
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.generations import LOST_GENERATIONS

_TELL: Final = (
    "Next step: run this command as the node's user, on a healthy disk that is mounted read-write, with the newest "
    "build that ran on the directory. Omit the directory only if it is permanently unreadable: any data that exists "
    "only there will be lost"
)


class Recovered(NamedTuple):
    """The result of recovering a data directory."""

    found: Found
    """The state of the directory before recovery."""
    identity: StoredIdentity
    """The directory's new identity."""
    late: str = ""
    """The error that prevented updating the ``identity`` file, or empty. The next start retries the update."""


def inspect_data_dir(path: Path) -> Found:
    """Read a whole data directory and report its contents or its corruption.

    Only definite corruption is reported as such. A store that cannot be read, or that needs another build, may be
    intact and may complete a majority that has lost nothing. See ``RocksLook`` for the files that inspection writes.

    Raises:
        ConfigError: The path is not a data directory.
        DataDirLocked: Another process is using the directory.
        StorageError: It cannot be determined whether the directory is intact.
    """
    try:
        if not _is_there(path / "identity") and not _is_there(path / "db"):
            raise ConfigError(f"{path} is not a data directory. Next step: pass the --data-dir of a stopped node")
        return _look(path)
    except DataDirLocked:
        raise
    except (StorageError, OSError) as error:
        # Drop the error's own advice, which is meant for a running node.
        met = error.finding if isinstance(error, StorageError) else error
        raise StorageError(f"cannot determine whether {path} is intact: {met}. {_TELL}") from error


def _look(path: Path) -> Found:
    found, stored = Found(str(path)), None
    try:
        if not _is_there(path / "db"):
            stored = IdentityFile(path).read()
            lost = stored is None or stored.begun
            return _told(found, stored, damage=f"the store {path / 'db'} is missing" if lost else "")
        _is_there(path / "db" / "CURRENT")
        with contextlib.closing(RocksLook.open(path)) as kv:
            stored = _identity(path, kv)
            quarantine.check(path)
            held = unsafe_recovery.read_log(kv, stored.first_membership) if stored.begun else None
            unsafe_recovery.read_data(kv)
            return _told(found, stored, held)
    except CorruptData as error:
        return _told(found, stored or _identity_anyway(path), damage=error.finding)


def _is_there(path: Path) -> bool:
    """Return whether ``path`` exists. Unlike ``Path.exists`` in Python 3.14, raise OSError if that is unknown."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def recover(found: Found, draw: Callable[[int], int], name: str | None = None) -> Recovered:
    """Turn an inspected data directory into a new single-node cluster.

    Recovery is atomic because it writes a single batch. The ``identity`` file is updated afterwards. If that fails, for
    example on a full disk, recovery still succeeds and the next start updates the file.

    Args:
        found: The result of inspecting the directory.
        draw: Returns a random integer below its argument.
        name: The new node name. Defaults to the current one.

    Raises:
        DataDirLocked: Another process is using the directory.
        StorageError: The directory has changed since the inspection, or cannot be written.
        ValueError: No new offset generation can be chosen; see ``after_loss``.
    """
    path = Path(found.directory)
    plan = DiskPlan.of(limits := Limits(), measure(path).size)
    kv = RocksKv.open(path, memory_budget=limits.memory_budget, flush_bytes=plan.flush_bytes, plan=plan)
    try:
        stored = _identity(path, kv)
        held = unsafe_recovery.read_log(kv, stored.first_membership)
        if (stored.incarnation, held) != (found.incarnation, found.held):
            raise StorageError(
                f"{path} has changed since it was inspected. Nothing was modified. Next step: run the command again"
            )
        made, batch = _become(kv, stored, held, draw, NodeId(name or stored.node))
        kv.write(batch)
        kv.sync()
        late = _follow(path, made)
    finally:
        kv.close()
    return Recovered(found, made, late)


def _follow(path: Path, made: StoredIdentity) -> str:
    try:
        IdentityFile(path).write(made)
    except StorageError as error:
        return str(error)
    return ""


def _become(
    kv: KvView, stored: StoredIdentity, held: Held, draw: Callable[[int], int], name: NodeId
) -> tuple[StoredIdentity, WriteBatch]:
    former = held.membership.member(stored.node)
    member = Member(name, draw(2**63 - 1) + 1, former.address if former is not None else "")
    made = StoredIdentity(name, member.incarnation, cluster_of((member,)), begun=True)
    batch = unsafe_recovery.go_on(kv, held, member, draw(LOST_GENERATIONS))
    batch.put(Family.LOG, keys.REPLICA, member.incarnation.to_bytes(8, "big"))
    batch.put(Family.LOG, keys.RECOVERED, identity.encode(made))
    return made, batch


def _identity(path: Path, kv: KvView) -> StoredIdentity:
    stored = IdentityFile(path).read()
    if stored is None:
        raise CorruptData(f"{path / 'identity'} is missing, so the node name and cluster ID are unknown")
    stored = identity.recovered(kv, stored) or stored
    replica = kv.get(Family.LOG, keys.REPLICA)
    if replica is not None and replica != stored.incarnation.to_bytes(8, "big"):
        raise CorruptData(f"the store in {path} and its 'identity' file belong to different data directories")
    return stored


def _identity_anyway(path: Path) -> StoredIdentity | None:
    try:
        return IdentityFile(path).read()
    except StorageError:
        return None


def _told(found: Found, stored: StoredIdentity | None, held: Held | None = None, damage: str = "") -> Found:
    if stored is None:
        return Found(found.directory, damage=damage)
    cluster = stored.cluster if stored.begun else ""
    return Found(found.directory, stored.node, stored.incarnation, cluster, held, damage)
