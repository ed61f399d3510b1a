"""The directory of a sharded deployment, and the rules for changing it. This module performs no I/O.

The field names are the JSON keys in the directory stream and in each node's copy, and must not change.
"""

from msgspec.structs import replace

from durable_streams_cluster.common.errors import SPLIT_ADVICE, ConfigError, Unavailable
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_proto.slots import SlotMap, SlotRange


class ShardMember(EncodedStruct, frozen=True):
    """A member of a shard, with the ``HOST:PORT`` of its listeners. An address is empty until it is known."""

    node: str
    peer_address: str
    client_address: str
    is_voter: bool = True
    machine: str = ""
    """If empty, the node name identifies the machine."""


class ShardEntry(EncodedStruct, frozen=True):
    """The cluster that serves a shard.

    Attributes:
        cluster: Its cluster ID. Empty until the shard has registered.
        members: Its voters and learners.
        predecessor: The cluster that it replaced after an unsafe recovery, if any.
    """

    cluster: str = ""
    members: tuple[ShardMember, ...] = ()
    predecessor: str = ""

    @property
    def peer_addresses(self) -> list[str]:
        """The known peer addresses of the members."""
        return [member.peer_address for member in self.members if member.peer_address]


class Directory(EncodedStruct, frozen=True):
    """The shards of a deployment, by number, and their slots.

    Attributes:
        deployment: The deployment ID, which is the cluster ID that shard 0 had when it created the directory.
        restored_from: The ID of the backup from which shard 0 was restored, if any.
    """

    deployment: str
    slots: tuple[SlotRange, ...]
    shards: tuple[ShardEntry, ...]
    restored_from: str = ""


class Registration(EncodedStruct, frozen=True):
    """A cluster's claim to serve as ``shard`` of ``shard_count``.

    Attributes:
        restored_from: The ID of the backup that the cluster came from, if any.
        deployment: The deployment that the cluster's data belongs to. Empty if it has not registered in any.
        moved_from: The leader's ``--moved-from`` addresses.
        connected: The peer addresses of the leader and of the members that it is connected to.
    """

    shard: int
    shard_count: int
    entry: ShardEntry
    restored_from: str = ""
    deployment: str = ""
    moved_from: tuple[str, ...] = ()
    connected: tuple[str, ...] = ()


def create_directory(cluster: str, shard_count: int, restored_from: str = "") -> Directory:
    """Return the directory of a new deployment whose shard 0 has the ID ``cluster``. No shard is registered."""
    return Directory(cluster, SlotMap.even(shard_count).ranges, (ShardEntry(),) * shard_count, restored_from)


def unregistered_shards(directory: Directory) -> list[int]:
    """Return the numbers of the shards that have never registered."""
    return [number for number, entry in enumerate(directory.shards) if not entry.cluster]


def lists_cluster(directory: Directory, shard: int, cluster: str) -> bool:
    """Return whether ``cluster`` is registered as ``shard``."""
    return shard < len(directory.shards) and directory.shards[shard].cluster == cluster


def apply_registration(directory: Directory, registration: Registration) -> Directory:
    """Return the directory with the shard's entry replaced.

    Raises:
        ConfigError: The shard count or the backup differs, the shard belongs to another cluster, the cluster is
            another shard, or it is registered at other addresses.
        Unavailable: Only members that the leader is not connected to have registered addresses.
    """
    shard = registration.shard
    entry = registration.entry
    shards = directory.shards
    refusal = f"cannot register cluster {entry.cluster} as shard {shard} of deployment {directory.deployment}"
    if registration.shard_count != len(shards):
        raise ConfigError(
            f"{refusal}: the deployment has {len(shards)} shards, not {registration.shard_count}. "
            f"Next step: start this node with --shards {len(shards)}, or correct --directory"
        )
    if registration.restored_from != directory.restored_from:
        # Forks on one shard would refer to streams that another shard does not have.
        raise ConfigError(
            f"{refusal}: this shard was {_describe_origin(registration.restored_from)}, but shard 0 was "
            f"{_describe_origin(directory.restored_from)}. Next step: restore all shards with the same --backup into "
            "new directories, or correct --directory"
        )
    for number, other in enumerate(shards):
        if other.cluster == entry.cluster and number != shard:
            raise ConfigError(f"{refusal}: it is shard {number}. Next step: start this node with --shard {number}")
    current = shards[shard]
    addresses = ",".join(current.peer_addresses)
    if current.cluster not in ("", entry.cluster, entry.predecessor):
        raise ConfigError(
            f"{refusal}: cluster {current.cluster} serves that shard. Next step: correct --shard or --directory, or "
            f"start this node with a new --data-dir and --join {addresses}"
        )
    claimed = {*registration.connected, *registration.moved_from}
    if current.cluster == entry.cluster and addresses and claimed.isdisjoint(current.peer_addresses):
        if not set(entry.peer_addresses).isdisjoint(current.peer_addresses):
            # Not a refusal: that member may be restarting. It may also follow the moved originals of these members.
            raise Unavailable(f"{refusal}: its leader is not connected to any member at {addresses}")
        raise ConfigError(
            f"{refusal}: that cluster is registered at {addresses}, so this node may run on an outdated copy. "
            f"Next step: stop this node. If its members have replaced those, start it with --moved-from {addresses}"
        )
    return replace(directory, shards=(*shards[:shard], entry, *shards[shard + 1 :]))


def _describe_origin(restored_from: str) -> str:
    return f"restored from backup {restored_from}" if restored_from else "not restored from a backup"


def build_mismatch_error(stored_shard: int, stored_count: int, shard: int, shard_count: int) -> ConfigError:
    """Return the error for data of one shard on a node that is configured as another."""
    stored_flags = f"with --shards {stored_count} --shard {stored_shard}"
    stored = _describe(stored_shard, stored_count)
    configured = _describe(shard, shard_count)
    return ConfigError(
        f"this node's data was created as {stored}, but the node is configured as {configured}. Next step: start the "
        f"node {stored_flags if stored_count > 1 else 'without --shards'}, or create a new cluster with new data "
        f"directories. If the node was joining, repeat that with --shards {stored_count} and an empty --data-dir. "
        f"{SPLIT_ADVICE}"
    )


def _describe(shard: int, shard_count: int) -> str:
    return f"shard {shard} of {shard_count}" if shard_count > 1 else "a deployment with one shard"
