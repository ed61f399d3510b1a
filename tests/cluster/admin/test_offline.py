"""Offline inspection and recovery on a real disk: inspection is read-only, and recovery is atomic."""

import errno
import itertools
import os
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.common.errors import ConfigError, CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryKind, Member, Membership
from durable_streams_cluster.raft.messages import entry_crc
from durable_streams_cluster.replica import unsafe_recovery
from durable_streams_cluster.server import open_store
from durable_streams_cluster.storage import codecs, io_errors, keys, quarantine
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.replica.harness import append, create
from tests.cluster.replica.three_replicas import ReplicaCluster
from tests.cluster.storage.crashes import MIB

N1 = NodeId("n1")
INITIAL_MEMBERS = tuple(Member(NodeId(f"n{number}"), number, f"host:{number}") for number in range(1, 4))
OLD_IDENTITY = StoredIdentity(N1, 1, "c-old", INITIAL_MEMBERS, bootstrapped=True, peers=((NodeId("n2"), "host:2"),))


@pytest.fixture(scope="module")
def template_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of n1 in a three-node cluster, with log entries that are not known to be committed."""
    trio = ReplicaCluster().boot()
    trio.commit(create("a"))
    trio.commit(append("a", b"both "))
    trio.tick(5)
    trio.partitioned = {"n1"}
    trio.nodes["n1"].propose(append("a", b"here"))
    trio.settle()
    path = tmp_path_factory.mktemp("template") / "data"
    kv = RocksKv.open(path, memory_budget=64 * MIB)
    for batch in trio.nodes["n1"].batches:
        kv.write(batch)
    extra = WriteBatch()
    # Make the largest SST file one with stream data, whose middle blocks are not read when the store opens.
    for number in range(3):
        extra.put(ColumnFamily.DATA, keys.record(0, 0, 999, 1 + number), random.Random(number).randbytes(100_000))
    extra.put(ColumnFamily.LOG, keys.INSTANCE_ID, (1).to_bytes(8, "big"))
    kv.write(extra)
    kv.close()
    IdentityFile(path).write(OLD_IDENTITY)
    return path


@pytest.fixture
def data(template_dir: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(template_dir, tmp_path / "data"))


def fake_randrange() -> Callable[[int], int]:
    numbers = itertools.count(1_000)
    return lambda limit: next(numbers) % limit


def read_files(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of every file except RocksDB's info logs and the lock file."""
    for file in sorted(path.rglob("*")):
        if file.is_file() and "LOG" not in file.name and file.name != "lock":
            yield str(file.relative_to(path)), file.read_bytes()


def load_identity(path: Path) -> StoredIdentity:
    """Return the identity that a node would load when it starts on this directory."""
    kv = RocksKv.open(path, memory_budget=64 * MIB)
    try:
        return open_store.load_identity(Config.load({"data-dir": str(path)}, {}, None), kv, IdentityFile(path))
    finally:
        kv.close()


def test_inspection_is_read_only(data: Path) -> None:
    before = dict(read_files(data))
    report = inspect_data_dir(data)
    assert (report.node, report.instance_id, report.cluster, report.corruption) == (N1, 1, "c-old", "")
    assert report.summary is not None
    assert report.summary.membership == Membership(INITIAL_MEMBERS)
    assert report.summary.last.index == report.summary.applied.index + 1
    assert dict(read_files(data)) == before


def test_rejects_locked_directory(data: Path) -> None:
    lock = DataDir.open(data)
    with pytest.raises(DataDirLocked, match="in use by another process"):
        inspect_data_dir(data)
    lock.close()
    assert inspect_data_dir(data).corruption == ""


def test_rejects_non_data_directory_without_creating_files(tmp_path: Path) -> None:
    for path in (tmp_path / "nowhere", tmp_path):
        with pytest.raises(ConfigError, match="is not a data directory"):
            inspect_data_dir(path)
    assert list(tmp_path.iterdir()) == []


def flip_sst_bit(data: Path) -> None:
    table = max((data / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 16
    table.write_bytes(content)


CORRUPTIONS: dict[str, tuple[Callable[[Path], object], str]] = {
    "stream data SST": (flip_sst_bit, ".sst"),
    "CURRENT": (lambda data: (data / "db" / "CURRENT").write_bytes(b"x"), "CURRENT is corrupt"),
    "no store": (lambda data: shutil.rmtree(data / "db"), "/db is missing"),
    "no synced-batch": (lambda data: (data / "synced-batch").unlink(), "synced-batch is missing"),
    "identity": (lambda data: (data / "identity").write_bytes(b"{"), "identity is corrupt"),
    "no identity": (lambda data: (data / "identity").unlink(), "identity is missing"),
    "foreign identity": (
        lambda data: IdentityFile(data).write(replace(OLD_IDENTITY, instance_id=5)),
        "belong to different data directories",
    ),
    "quarantined": (lambda data: quarantine.mark_corrupt(data, "failed at runtime"), "failed at runtime"),
}


@pytest.mark.parametrize(("mutate", "expected"), CORRUPTIONS.values(), ids=CORRUPTIONS)
def test_reports_corruption_without_raft_state(data: Path, mutate: Callable[[Path], object], expected: str) -> None:
    mutate(data)
    report = inspect_data_dir(data)
    assert expected in report.corruption
    assert "Next step" not in report.corruption, "the advice depends on the other directories"
    assert report.summary is None
    if "identity" not in expected:
        assert report.node == N1


def strip_identity_checksum(data: Path) -> None:
    content = (data / "identity").read_bytes()
    (data / "identity").write_bytes(content.partition(b"\n")[0])


def append_newer_entry(data: Path) -> None:
    """Append a log entry that needs a higher feature level than this build supports."""
    raft_state = inspect_data_dir(data).summary
    assert raft_state is not None
    entry = Entry(raft_state.term, Index(raft_state.last.index + 1), EntryKind.COMMANDS, FEATURE_LEVEL + 1, 0, 0, b"")
    batch = WriteBatch()
    content = codecs.encode_entry(replace(entry, crc=entry_crc(entry)))
    batch.put(ColumnFamily.LOG, keys.entry(entry.index), content)
    kv = RocksKv.open(data, memory_budget=64 * MIB)
    kv.write(batch)
    kv.close()


def make_unreadable(name: str) -> Callable[[Path], None]:
    """Return a function that makes a file unreadable by replacing it with a directory."""

    def mutate(data: Path) -> None:
        (data / name).unlink(missing_ok=True)
        (data / name).mkdir()

    return mutate


UNREADABLE_CASES: dict[str, tuple[Callable[[Path], object], str]] = {
    "lock": (make_unreadable("lock"), "lock"),
    "synced-batch": (make_unreadable("synced-batch"), "synced-batch"),
    "identity": (make_unreadable("identity"), "identity"),
    "quarantine marker": (make_unreadable("needs-repair"), "needs-repair"),
    "an unreleased build": (strip_identity_checksum, "by an unreleased build"),
    "a newer format": (lambda data: (data / "format").write_text('{"format": 5}'), "specifies data format 5"),
    "a newer log": (append_newer_entry, f"needs feature level {FEATURE_LEVEL + 1}"),
}


@pytest.mark.parametrize(("mutate", "expected"), UNREADABLE_CASES.values(), ids=UNREADABLE_CASES)
def test_unreadable_directory_is_not_reported_as_corrupt(
    data: Path, mutate: Callable[[Path], object], expected: str
) -> None:
    """An unreadable directory may still belong to a majority that has lost nothing."""
    mutate(data)
    with pytest.raises(StorageError, match=rf"^cannot determine whether {data} is intact: .*{expected}") as raised:
        inspect_data_dir(data)
    assert not isinstance(raised.value, CorruptData)
    assert str(raised.value).count("Next step: ") == 1
    assert "Next step: run this command as the node's user" in str(raised.value)


@pytest.mark.parametrize(("name", "number"), [("db", errno.EACCES), ("identity", errno.EIO), ("CURRENT", errno.EACCES)])
def test_stat_error_is_not_reported_as_missing_file(
    data: Path, name: str, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = Path.stat

    def stat(path: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        if path.name == name:
            raise OSError(number, os.strerror(number), str(path))
        return original(path, follow_symlinks=follow_symlinks)

    monkeypatch.setattr(Path, "stat", stat)
    with pytest.raises(StorageError, match=f"is intact: .*{os.strerror(number)}"):
        inspect_data_dir(data)


def test_io_error_is_not_reported_as_corruption(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: KvView) -> None:
        raise io_errors.to_storage_error("scan", data, Exception("IO error: While pread: Input/output error"))

    monkeypatch.setattr(unsafe_recovery, "verify_data", fail)
    with pytest.raises(StorageError, match=r"is intact: scan failed in .*Input/output error"):
        inspect_data_dir(data)
    monkeypatch.undo()
    assert inspect_data_dir(data).corruption == "", "the failed inspection must release the lock"


def test_missing_store_before_bootstrap_is_not_corruption(data: Path) -> None:
    shutil.rmtree(data / "db")
    IdentityFile(data).write(replace(OLD_IDENTITY, bootstrapped=False))
    report = inspect_data_dir(data)
    assert (report.node, report.cluster, report.corruption) == (N1, "", "")


def test_reports_no_cluster_before_bootstrap(tmp_path: Path) -> None:
    RocksKv.open(tmp_path, memory_budget=64 * MIB).close()
    IdentityFile(tmp_path).write(StoredIdentity(N1, 5, "c-maybe", INITIAL_MEMBERS))
    report = inspect_data_dir(tmp_path)
    assert (report.cluster, report.summary) == ("", None)


def test_recovery_creates_new_single_node_cluster(data: Path) -> None:
    before = inspect_data_dir(data)
    identity = recover(before, fake_randrange()).identity
    assert identity == load_identity(data) == IdentityFile(data).read()
    assert identity.node == N1
    assert identity.bootstrapped
    assert identity.cluster not in ("", "c-old")
    after = inspect_data_dir(data)
    assert (after.instance_id, after.cluster) == (identity.instance_id, identity.cluster)
    assert before.summary is not None
    assert after.summary is not None
    assert after.summary.membership.members == (Member(N1, identity.instance_id, "host:1"),)
    assert set(after.summary.membership.removed) == {1, 2, 3}
    assert (after.summary.last, after.summary.applied) == (before.summary.last, before.summary.applied)
    assert after.summary.term == before.summary.term + 1


def test_recovery_is_atomic(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = inspect_data_dir(data)
    copies: list[Path] = []

    for owner, name in ((RocksKv, "write"), (RocksKv, "sync"), (IdentityFile, "write")):
        original = getattr(owner, name)

        def call(self: object, *args: object, original: Callable[..., object] = original) -> object:
            copies.append(Path(shutil.copytree(data, tmp_path / f"copy-{len(copies)}")))
            result = original(self, *args)
            copies.append(Path(shutil.copytree(data, tmp_path / f"copy-{len(copies)}")))
            return result

        monkeypatch.setattr(owner, name, call)
    identity = recover(before, fake_randrange()).identity
    monkeypatch.undo()
    assert len(copies) == 6
    reports = [inspect_data_dir(copy) for copy in copies]
    assert [replace(report, directory=before.directory) for report in reports[:1]] == [before]
    assert [report.cluster for report in reports] == ["c-old", *[identity.cluster] * 5]
    assert [load_identity(copy) for copy in copies] == [OLD_IDENTITY, *[identity] * 5]
    assert recover(reports[0], fake_randrange()).identity == identity


def test_recovery_succeeds_if_identity_file_is_unwritable(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    monkeypatch.setattr("durable_streams_cluster.storage.identity.write_file_atomic", write)
    result = recover(inspect_data_dir(data), fake_randrange())
    assert f"cannot write {data / 'identity'}" in result.identity_file_error
    assert IdentityFile(data).read() == OLD_IDENTITY
    assert inspect_data_dir(data).cluster == result.identity.cluster
    monkeypatch.undo()
    assert load_identity(data) == result.identity == IdentityFile(data).read()


def test_recovery_rejects_directory_changed_since_inspection(data: Path) -> None:
    report = inspect_data_dir(data)
    recover(report, fake_randrange())
    with pytest.raises(StorageError, match="has changed since it was inspected"):
        recover(report, fake_randrange())
