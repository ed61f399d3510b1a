"""Offline inspection and recovery on a real disk: inspection is read-only, and recovery is atomic."""

import errno
import itertools
import os
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.common.errors import ConfigError, CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.raft import FEATURE_LEVEL, Entry, EntryKind, Member, Membership
from durable_streams_cluster.raft.messages import entry_crc
from durable_streams_cluster.replica import unsafe_recovery
from durable_streams_cluster.server.open_store import identity
from durable_streams_cluster.storage import codecs, io_errors, keys, quarantine
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.replica.harness import append, create
from tests.cluster.replica.three_replicas import Trio
from tests.cluster.storage.crashes import MIB

N1 = NodeId("n1")
RECORD = tuple(Member(NodeId(f"n{number}"), number, f"host:{number}") for number in range(1, 4))
OLD = StoredIdentity(N1, 1, "c-old", RECORD, begun=True, others=((NodeId("n2"), "host:2"),))


@pytest.fixture(scope="module")
def template_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of n1 in a three-node cluster, with log entries that are not known to be committed."""
    trio = Trio().boot()
    trio.done(create("a"))
    trio.done(append("a", b"both "))
    trio.tick(5)
    trio.cut = {"n1"}
    trio.nodes["n1"].propose(append("a", b"here"))
    trio.settle()
    path = tmp_path_factory.mktemp("template") / "data"
    kv = RocksKv.open(path, memory_budget=64 * MIB)
    for batch in trio.nodes["n1"].batches:
        kv.write(batch)
    whose = WriteBatch()
    # Make the largest SST file one with stream data, whose middle blocks are not read when the store opens.
    for number in range(3):
        whose.put(Family.DATA, keys.record(0, 0, 999, 1 + number), random.Random(number).randbytes(100_000))
    whose.put(Family.LOG, keys.REPLICA, (1).to_bytes(8, "big"))
    kv.write(whose)
    kv.close()
    IdentityFile(path).write(OLD)
    return path


@pytest.fixture
def data(template_dir: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(template_dir, tmp_path / "data"))


def counting() -> Callable[[int], int]:
    numbers = itertools.count(1_000)
    return lambda below: next(numbers) % below


def files(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of every file except RocksDB's info logs and the lock file."""
    for file in sorted(path.rglob("*")):
        if file.is_file() and "LOG" not in file.name and file.name != "lock":
            yield str(file.relative_to(path)), file.read_bytes()


def started(path: Path) -> StoredIdentity:
    """Return the identity that a node would load when it starts on this directory."""
    kv = RocksKv.open(path, memory_budget=64 * MIB)
    try:
        return identity(Config.load({"data-dir": str(path)}, {}, None), kv, IdentityFile(path))
    finally:
        kv.close()


def test_looking_changes_nothing(data: Path) -> None:
    before = dict(files(data))
    found = inspect_data_dir(data)
    assert (found.node, found.incarnation, found.cluster, found.damage) == (N1, 1, "c-old", "")
    assert found.held is not None
    assert found.held.membership == Membership(RECORD)
    assert found.held.last.index == found.held.applied.index + 1
    assert dict(files(data)) == before


def test_a_directory_that_is_used_is_left_alone(data: Path) -> None:
    held = DataDir.open(data)
    with pytest.raises(DataDirLocked, match="in use by another process"):
        inspect_data_dir(data)
    held.close()
    assert inspect_data_dir(data).damage == ""


def test_what_is_no_data_directory_is_none_and_is_not_made(tmp_path: Path) -> None:
    for path in (tmp_path / "nowhere", tmp_path):
        with pytest.raises(ConfigError, match="is not a data directory"):
            inspect_data_dir(path)
    assert list(tmp_path.iterdir()) == []


def flip(data: Path) -> None:
    table = max((data / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 16
    table.write_bytes(content)


DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "stream data SST": (flip, ".sst"),
    "CURRENT": (lambda data: (data / "db" / "CURRENT").write_bytes(b"x"), "CURRENT is corrupt"),
    "no store": (lambda data: shutil.rmtree(data / "db"), "/db is missing"),
    "no synced-batch": (lambda data: (data / "synced-batch").unlink(), "synced-batch is missing"),
    "identity": (lambda data: (data / "identity").write_bytes(b"{"), "identity is corrupt"),
    "no identity": (lambda data: (data / "identity").unlink(), "identity is missing"),
    "foreign identity": (
        lambda data: IdentityFile(data).write(replace(OLD, incarnation=5)),
        "belong to different data directories",
    ),
    "quarantined": (lambda data: quarantine.mark(data, "failed at runtime"), "failed at runtime"),
}


@pytest.mark.parametrize(("mutate", "expected"), DAMAGE.values(), ids=DAMAGE)
def test_damage_is_told_and_nothing_of_it_is_used(data: Path, mutate: Callable[[Path], object], expected: str) -> None:
    mutate(data)
    found = inspect_data_dir(data)
    assert expected in found.damage
    assert "Next step" not in found.damage, "the advice depends on the other directories"
    assert found.held is None
    if "identity" not in expected:
        assert found.node == N1


def unsealed(data: Path) -> None:
    text = (data / "identity").read_bytes()
    (data / "identity").write_bytes(text.partition(b"\n")[0])


def newer(data: Path) -> None:
    """Append a log entry that needs a higher feature level than this build supports."""
    held = inspect_data_dir(data).held
    assert held is not None
    bare = Entry(held.term, Index(held.last.index + 1), EntryKind.COMMANDS, FEATURE_LEVEL + 1, 0, 0, b"")
    batch = WriteBatch()
    text = codecs.encode_entry(replace(bare, crc=entry_crc(bare)))
    batch.put(Family.LOG, keys.entry(bare.index), text)
    kv = RocksKv.open(data, memory_budget=64 * MIB)
    kv.write(batch)
    kv.close()


def in_place_of(name: str) -> Callable[[Path], None]:
    """Return a function that makes a file unreadable by replacing it with a directory."""

    def mutate(data: Path) -> None:
        (data / name).unlink(missing_ok=True)
        (data / name).mkdir()

    return mutate


UNTOLD: dict[str, tuple[Callable[[Path], object], str]] = {
    "lock": (in_place_of("lock"), "lock"),
    "synced-batch": (in_place_of("synced-batch"), "synced-batch"),
    "identity": (in_place_of("identity"), "identity"),
    "quarantine marker": (in_place_of("needs-repair"), "needs-repair"),
    "an unreleased build": (unsealed, "by an unreleased build"),
    "a newer format": (lambda data: (data / "format").write_text('{"format": 5}'), "specifies data format 5"),
    "a newer log": (newer, f"needs feature level {FEATURE_LEVEL + 1}"),
}


@pytest.mark.parametrize(("mutate", "expected"), UNTOLD.values(), ids=UNTOLD)
def test_what_cannot_be_read_is_not_taken_for_damaged(
    data: Path, mutate: Callable[[Path], object], expected: str
) -> None:
    """An unreadable directory may still belong to a majority that has lost nothing."""
    mutate(data)
    with pytest.raises(StorageError, match=rf"^cannot determine whether {data} is intact: .*{expected}") as refusal:
        inspect_data_dir(data)
    assert not isinstance(refusal.value, CorruptData)
    assert str(refusal.value).count("Next step: ") == 1
    assert "Next step: run this command as the node's user" in str(refusal.value)


@pytest.mark.parametrize(("name", "number"), [("db", errno.EACCES), ("identity", errno.EIO), ("CURRENT", errno.EACCES)])
def test_a_file_that_cannot_be_seen_is_not_taken_for_missing(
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


def test_a_disk_that_fails_while_it_is_read_is_not_taken_for_damaged(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: KvView) -> None:
        raise io_errors.while_running("scan", data, Exception("IO error: While pread: Input/output error"))

    monkeypatch.setattr(unsafe_recovery, "read_data", fail)
    with pytest.raises(StorageError, match=r"is intact: scan failed in .*Input/output error"):
        inspect_data_dir(data)
    monkeypatch.undo()
    assert inspect_data_dir(data).damage == "", "the failed inspection must release the lock"


def test_one_that_never_took_part_and_lost_its_store_is_not_damaged(data: Path) -> None:
    shutil.rmtree(data / "db")
    IdentityFile(data).write(replace(OLD, begun=False))
    found = inspect_data_dir(data)
    assert (found.node, found.cluster, found.damage) == (N1, "", "")


def test_a_directory_that_never_was_of_a_cluster_is_of_none(tmp_path: Path) -> None:
    RocksKv.open(tmp_path, memory_budget=64 * MIB).close()
    IdentityFile(tmp_path).write(StoredIdentity(N1, 5, "c-maybe", RECORD))
    found = inspect_data_dir(tmp_path)
    assert (found.cluster, found.held) == ("", None)


def test_what_is_recovered_is_another_cluster_of_this_node_alone(data: Path) -> None:
    before = inspect_data_dir(data)
    identity = recover(before, counting()).identity
    assert identity == started(data) == IdentityFile(data).read()
    assert identity.node == N1
    assert identity.begun
    assert identity.cluster not in ("", "c-old")
    after = inspect_data_dir(data)
    assert (after.incarnation, after.cluster) == (identity.incarnation, identity.cluster)
    assert before.held is not None
    assert after.held is not None
    assert after.held.membership.members == (Member(N1, identity.incarnation, "host:1"),)
    assert set(after.held.membership.removed) == {1, 2, 3}
    assert (after.held.last, after.held.applied) == (before.held.last, before.held.applied)
    assert after.held.term == before.held.term + 1


def test_wherever_it_is_ended_it_is_what_it_was_or_recovered(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = inspect_data_dir(data)
    copies: list[Path] = []

    for owner, name in ((RocksKv, "write"), (RocksKv, "sync"), (IdentityFile, "write")):
        original = getattr(owner, name)

        def call(self: object, *given: object, original: Callable[..., object] = original) -> object:
            copies.append(Path(shutil.copytree(data, tmp_path / f"copy-{len(copies)}")))
            result = original(self, *given)
            copies.append(Path(shutil.copytree(data, tmp_path / f"copy-{len(copies)}")))
            return result

        monkeypatch.setattr(owner, name, call)
    identity = recover(before, counting()).identity
    monkeypatch.undo()
    assert len(copies) == 6
    told = [inspect_data_dir(copy) for copy in copies]
    assert [replace(report, directory=before.directory) for report in told[:1]] == [before]
    assert [report.cluster for report in told] == ["c-old", *[identity.cluster] * 5]
    assert [started(copy) for copy in copies] == [OLD, *[identity] * 5]
    assert recover(told[0], counting()).identity == identity


def test_it_is_recovered_also_if_its_file_cannot_be_written(data: Path) -> None:
    (data / "identity.tmp").mkdir()
    made = recover(inspect_data_dir(data), counting())
    assert f"cannot write {data / 'identity'}" in made.late
    assert IdentityFile(data).read() == OLD
    assert inspect_data_dir(data).cluster == made.identity.cluster
    (data / "identity.tmp").rmdir()
    assert started(data) == made.identity == IdentityFile(data).read()


def test_a_directory_that_was_used_meanwhile_is_looked_at_again(data: Path) -> None:
    found = inspect_data_dir(data)
    recover(found, counting())
    with pytest.raises(StorageError, match="has changed since it was inspected"):
        recover(found, counting())
