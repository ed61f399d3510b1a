"""Tests for loading a data directory's identity and rejecting inconsistent directories."""

from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import ConfigError, CorruptData
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.raft import Member, Membership
from durable_streams_cluster.replica.bootstrap import derive_cluster_id
from durable_streams_cluster.server import open_store
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_store import StreamStore

N1, N2, N3 = (NodeId(f"n{number}") for number in range(1, 4))
THREE = "n1=host:1,n2=host:2,n3=host:3"


def members(*instance_ids: int) -> tuple[Member, ...]:
    return tuple(
        Member(NodeId(f"n{position}"), instance_id, f"host:{position}")
        for position, instance_id in enumerate(instance_ids, 1)
    )


class Directory:
    """A data directory with its identity file on disk and its store in memory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.kv = MemoryKv()
        self.file = IdentityFile(path)

    def open(self, **settings: str) -> StoredIdentity:
        config = Config.load({"data-dir": str(self.path), **settings}, {}, None)
        return open_store.load_identity(config, self.kv, self.file)

    def bootstrap(self, initial_members: tuple[Member, ...] = (), *, bootstrapped: bool = True) -> StoredIdentity:
        """Write the identity that ``ClusterJoiner`` persists after the first start."""
        first = self.open(**({"initial-cluster": THREE} if len(initial_members) != 1 else {}))
        initial_members = tuple(
            member if member.node != N1 else Member(N1, first.instance_id, member.address) for member in initial_members
        )
        stored_identity = StoredIdentity(
            N1, first.instance_id, derive_cluster_id(initial_members), initial_members, bootstrapped
        )
        self.file.write(stored_identity)
        return stored_identity

    def set_membership(self, membership: Membership) -> None:
        batch = WriteBatch()
        StreamStore(self.kv).stage_membership(batch, membership)
        self.kv.write(batch)


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    return Directory(tmp_path)


def test_new_directory_has_instance_id_in_file_and_store(directory: Directory) -> None:
    stored_identity = directory.open()
    assert stored_identity == StoredIdentity(N1, stored_identity.instance_id)
    assert directory.kv.get(ColumnFamily.LOG, keys.INSTANCE_ID) == stored_identity.instance_id.to_bytes(8, "big")
    assert directory.open() == stored_identity


def test_resumes_after_crash_between_file_and_store_writes(directory: Directory) -> None:
    directory.file.write(StoredIdentity(N1, 7))
    assert directory.open(**{"initial-cluster": THREE}) == StoredIdentity(N1, 7)
    assert directory.kv.get(ColumnFamily.LOG, keys.INSTANCE_ID) == (7).to_bytes(8, "big")


def test_rejects_store_without_identity_file(directory: Directory, tmp_path: Path) -> None:
    stored_identity = directory.bootstrap(members(1))
    (tmp_path / "identity").unlink()
    for _ in range(2):
        with pytest.raises(CorruptData, match=r"or that file was lost.*Next step: restore the file"):
            directory.open()
    directory.file.write(stored_identity)
    assert directory.open() == stored_identity


def test_rejects_identity_file_of_another_directory(directory: Directory) -> None:
    stored_identity = directory.bootstrap(members(1, 2, 3))
    directory.file.write(
        StoredIdentity(
            N1,
            stored_identity.instance_id ^ 1,
            stored_identity.cluster,
            stored_identity.initial_members,
            bootstrapped=True,
        )
    )
    with pytest.raises(CorruptData, match="does not match the file 'identity'"):
        directory.open(**{"initial-cluster": THREE})


@pytest.mark.parametrize("settings", [{}, {"initial-cluster": THREE}, {"join": "host:1"}])
def test_rejects_member_with_wiped_store(directory: Directory, settings: dict[str, str]) -> None:
    """Otherwise the node would vote and acknowledge again under an instance ID that its peers trust."""
    directory.bootstrap(members(1, 2, 3))
    directory.kv = MemoryKv()
    with pytest.raises(CorruptData, match="but its store is empty"):
        directory.open(**settings)
    assert directory.kv.get(ColumnFamily.LOG, keys.INSTANCE_ID) is None


def test_accepts_wiped_store_before_bootstrap_completes(directory: Directory) -> None:
    stored_identity = directory.bootstrap(members(1, 2, 3), bootstrapped=False)
    directory.kv = MemoryKv()
    assert directory.open(**{"initial-cluster": THREE}) == stored_identity


def test_rejects_store_with_data_but_no_instance_id(directory: Directory) -> None:
    batch = WriteBatch()
    batch.put(ColumnFamily.LOG, b"key", b"value")
    directory.kv.write(batch)
    with pytest.raises(CorruptData, match="does not match the file 'identity'"):
        directory.open()


def test_single_node_cluster_ignores_larger_initial_cluster(
    directory: Directory, caplog: pytest.LogCaptureFixture
) -> None:
    """The setting may list nodes that do not exist yet, as when a Helm chart gives all nodes the same value."""
    stored_identity = directory.bootstrap(members(1))
    assert directory.open(**{"initial-cluster": THREE}) == stored_identity
    assert "the other nodes of --initial-cluster will join it" in caplog.text
    assert directory.open() == directory.open(**{"initial-cluster": "n1=host:1"}) == stored_identity


def test_grown_cluster_accepts_larger_initial_cluster(directory: Directory) -> None:
    stored_identity = directory.bootstrap(members(1))
    directory.set_membership(Membership(members(stored_identity.instance_id, 2, 3)))
    assert directory.open(**{"initial-cluster": THREE}) == stored_identity


def test_shrunk_cluster_accepts_original_initial_cluster(directory: Directory) -> None:
    stored_identity = directory.bootstrap(members(1, 2, 3))
    directory.set_membership(Membership(members(stored_identity.instance_id)))
    assert directory.open(**{"initial-cluster": THREE}) == stored_identity


def test_joined_node_ignores_bootstrap_settings(directory: Directory) -> None:
    stored_identity = directory.bootstrap()
    for settings in ({}, {"initial-cluster": THREE}, {"join": "host:2"}):
        assert directory.open(**settings) == stored_identity


def test_rejects_single_node_start_during_multi_node_bootstrap(directory: Directory) -> None:
    """Nodes n2 and n3 may already have bootstrapped with this node's initial members, giving two clusters."""
    stored_identity = directory.bootstrap(members(1, 2, 3), bootstrapped=False)
    for settings in ({}, {"initial-cluster": "n1=host:1"}):
        with pytest.raises(ConfigError, match="was bootstrapping a cluster with n1, n2, n3"):
            directory.open(**settings)
    assert directory.open(**{"initial-cluster": THREE}) == directory.open(join="host:2") == stored_identity


# --- A node without peers.


def open_single_node(path: Path) -> open_store.NodeStorage:
    return open_store.open_single_node(
        Config.from_arguments({"data-dir": str(path), "memory-budget": 64 * MIB, "max-append-bytes": MIB})
    )


def test_single_node_bootstraps_only_once(tmp_path: Path) -> None:
    identities = []
    for _ in range(2):
        opened = open_single_node(tmp_path / "data")
        opened.kv.close()
        identities.append(opened.stored_identity)
    assert identities[0] == identities[1] == IdentityFile(tmp_path / "data").read()
    assert (identities[0].bootstrapped, identities[0].initial_membership.nodes) == (True, (N1,))


def test_single_node_opens_directory_created_by_serve(tmp_path: Path) -> None:
    opened = open_single_node(tmp_path / "data")
    initial_members = (Member(N1, opened.stored_identity.instance_id, "host:4439"),)
    with_address = StoredIdentity(
        N1, opened.stored_identity.instance_id, derive_cluster_id(initial_members), initial_members, bootstrapped=True
    )
    opened.file.write(with_address)
    opened.kv.close()
    opened = open_single_node(tmp_path / "data")
    opened.kv.close()
    assert opened.stored_identity == with_address


@pytest.mark.parametrize("grew", [False, True])
def test_single_node_rejects_multi_node_directory(tmp_path: Path, grew: bool) -> None:
    opened = open_single_node(tmp_path / "data")
    three_members = members(opened.stored_identity.instance_id, 2, 3)
    if grew:
        batch = WriteBatch()
        StreamStore(opened.kv).stage_membership(batch, Membership(three_members))
        opened.kv.write(batch)
        opened.kv.sync()
    else:
        stored_identity = StoredIdentity(
            N1, opened.stored_identity.instance_id, derive_cluster_id(three_members), three_members, bootstrapped=True
        )
        opened.file.write(stored_identity)
    opened.kv.close()
    for _ in range(2):
        with pytest.raises(
            ConfigError, match=r"multi-node cluster \(n1, n2, n3\), but an embedded node cannot have peers"
        ):
            open_single_node(tmp_path / "data")
