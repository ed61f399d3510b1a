"""``admin restore --split-into`` on the backups of a node that keeps old data in a directory bucket."""

import itertools
import json
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import httpx
import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_cluster.admin import restore, split
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage.ballast import DiskStats
from durable_streams_cluster.storage.data_dir import RESTORE_DIR, DataDir
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import WriteMode
from durable_streams_proto.slots import SlotMap
from tests.cluster.admin.test_bucket_backup import Capture, admin, gauge, list_objects
from tests.e2e.sharding.test_split import running_deployment
from tests.support.server_process import LOOPBACK, Server, running, wait_until

pytestmark = pytest.mark.integration

PATHS = [f"chats/{number}" for number in range(8)]
CHANGED_TTL_S = 86_400


class Backups(NamedTuple):
    """A repository with an ordinary backup, a final one after which the node was unsealed, and two current ones."""

    repository: Path
    bucket: Path
    ordinary: str
    outdated: str
    repeated: str
    """The older of the two current final backups."""

    def split(self, directory: Path, *options: object) -> int:
        return admin("restore", self.repository, directory, "--bucket", self.bucket, "--split-into", 2, *options)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Backups:
    folder = tmp_path_factory.mktemp("original")
    repository = folder / "repository"
    bucket = folder / "bucket"
    bucket.mkdir()
    with running(Server(folder, bucket=str(bucket), pack_after="1s")) as node:
        target = "--target", f"{LOOPBACK}:{node.ports['grpc']}"
        for path in PATHS:
            headers = {"stream-expires-at": "3000-01-01T00:00:00Z"}
            httpx.put(node.stream(path), headers=headers, content=Random(path).randbytes(300_000)).raise_for_status()
        wait_until(lambda: gauge(node, "objects") > 0, "nothing was offloaded")
        for path in PATHS:
            httpx.patch(node.stream(path), headers={"stream-ttl": str(CHANGED_TTL_S)}).raise_for_status()
        assert admin("backup", "create", repository, "--final", *target) == 0
        assert admin("read-only", "off", "--unseal", *target) == 0
        for _ in range(2):
            assert admin("backup", "create", repository, "--final", *target) == 0
    ordinary, outdated, *between, repeated, _newest = operations.list_backups(FileRepository(repository)).backups
    assert admin("backup", "delete", repository, *(backup.id for backup in between)) == 0
    return Backups(repository, bucket, ordinary.id, outdated.id, repeated.id)


@pytest.fixture
def backups(template: Backups) -> Backups:
    """The backups, none of which has been split."""
    forget_splits(template)
    return template


def forget_splits(backups: Backups) -> None:
    shutil.rmtree(backups.repository / operations.SPLITS, ignore_errors=True)


def read_shards(directory: Path) -> Iterator[StreamReader]:
    """Yield the state of both shards, after checking that each has exactly its own streams and lifetimes."""
    for shard in range(2):
        with closing(ReadOnlyStore.open(directory / f"shard-{shard}-of-2")) as kv:
            view = StreamReader(kv)
            paths = [path for path in PATHS if SlotMap.even(2).shard_of(path) == shard]
            assert view.paths("chats/", "", 100) == paths
            assert {view.find_live(path)[1].ttl_s for path in paths} == {CHANGED_TTL_S}
            due = [view.due_expiries(wall=wall, until_ms=2**62, limit=100) for wall in (False, True)]
            assert list(map(len, due)) == [len(paths), 0]
            yield view


def test_final_split_is_read_only_and_transfers_no_object(
    backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    objects = list_objects(backups.bucket)
    downloads = []
    get = ObjectStoreBucket.get

    async def record_get(bucket: ObjectStoreBucket, path: str, start: int, end: int) -> bytes:
        downloads.append(path)
        return await get(bucket, path, start, end)

    monkeypatch.setattr(ObjectStoreBucket, "get", record_get)
    assert backups.split(tmp_path) == 0
    assert (list_objects(backups.bucket), downloads) == (objects, ["access-check/probe"])
    for view in read_shards(tmp_path):
        state = view.bucket_state()
        assert view.group_state().write_mode is WriteMode.READ_ONLY
        assert view.group_state().is_tentative
        assert state.inherited_objects == state.live_objects > 0
        assert state.old_prefixes == (objects[0].parent.name,) != (state.claim.prefix,)


def test_rejects_final_backup_that_a_later_backup_supersedes(backups: Backups, tmp_path: Path, capsys: Capture) -> None:
    assert backups.split(tmp_path, "--backup", backups.outdated) == 2
    assert "has newer data" in capsys.readouterr().err


def test_rejects_final_backup_after_unsealing_or_succession(tmp_path: Path) -> None:
    repository = str(tmp_path / "backups")
    with running_deployment(tmp_path, 1) as operator:
        operator.admin("backup", "create", repository, "--final", "--keep", "1")
        (final,) = operations.list_backups(FileRepository(Path(repository))).backups
        command = "restore", repository, "--backup", final.id, "--split-into", "2"
        operator.admin(*command, str(operator.hosts[0].folder / "data-2"))
        operator.admin("read-only", "off", "--unseal")
        assert "its deployment was unsealed" in operator.admin(*command, str(tmp_path / "rejected"), succeeds=False)
        operator.admin("backup", "create", str(tmp_path / "other-repository"), "--final")
        assert "its deployment was unsealed" in operator.admin(*command, str(tmp_path / "rejected"), succeeds=False)
        operator.stop()
        operator.start("data-2", 2)
        assert "--target reaches" in operator.admin(*command, str(tmp_path / "rejected"), succeeds=False)
        operator.admin("backup", "create", repository)
        assert "has newer data" in operator.admin(*command, str(tmp_path / "rejected"), succeeds=False)


def test_ordinary_backup_becomes_an_independent_deployment(backups: Backups, tmp_path: Path, capsys: Capture) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    assert backups.split(tmp_path / "data", "--backup", backups.ordinary, "--bucket", bucket) == 0
    assert "is not final" in capsys.readouterr().err
    for view in read_shards(tmp_path / "data"):
        assert (view.group_state().write_mode, view.group_state().origin) == (WriteMode.WRITABLE, "")
    assert admin("verify", *(tmp_path / "data").iterdir(), "--bucket", bucket) == 0


def test_restores_each_new_shard_separately(backups: Backups, tmp_path: Path, capsys: Capture) -> None:
    for shard in range(2):
        capsys.readouterr()
        assert backups.split(tmp_path / f"shard-{shard}-of-2", "--shards", 1, "--shard", shard, "-o", "json") == 0
        assert json.loads(capsys.readouterr().out).items() >= {"shards": 2, "read_only": True}.items()
    assert sum(view.group_state().streams for view in read_shards(tmp_path)) == len(PATHS)


class Interrupted(BaseException):
    """The end of the process."""


def test_can_be_repeated_after_interruption_at_any_step(
    backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = 0

    def interruptible(step: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any) -> Any:
            nonlocal remaining
            result = step(*arguments)
            if (remaining := remaining - 1) == 0:
                raise Interrupted
            return result

        return run

    for module, name in ((split, "write_blocking"), (restore, "recover"), (restore._Stager, "_recover")):
        monkeypatch.setattr(module, name, interruptible(getattr(module, name)))
    for step_count in itertools.count(1):
        data = tmp_path / "data"
        remaining = step_count
        try:
            assert backups.split(data) == 0
            break
        except Interrupted:
            with pytest.raises(StorageError, match="was interrupted"):
                DataDir.open(data / "shard-0-of-2")
        assert backups.split(data) == 0
        assert sum(view.group_state().streams for view in read_shards(data)) == len(PATHS)
        assert not list(data.rglob("parent"))
        shutil.rmtree(data)
        forget_splits(backups)
    assert step_count > 6


@pytest.mark.parametrize("options", [(), ("--shard", 1), ("--split-into", 4, "--shard", 3)])
def test_rejects_second_split_of_final_backup(
    backups: Backups, tmp_path: Path, capsys: Capture, options: tuple[object, ...]
) -> None:
    assert backups.split(tmp_path / "first", "--shard", 1) == 0
    assert backups.split(tmp_path / "second", *options) == 2
    assert "has already been split (shard 1 of 2)" in capsys.readouterr().err
    assert not (tmp_path / "second").exists()


@pytest.mark.parametrize("shard", [0, 1])
def test_rejects_split_of_another_final_backup_of_the_same_seal(
    backups: Backups, tmp_path: Path, capsys: Capture, shard: int
) -> None:
    assert backups.split(tmp_path / "first", "--shard", 1, "--backup", backups.repeated) == 0
    assert backups.split(tmp_path / "second", "--shard", shard) == 2
    assert f"from the final backup {backups.repeated}" in capsys.readouterr().err


def test_rejects_split_that_another_one_overtakes(
    backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(restore, "check_not_split", lambda *_: None)  # Both pass the check at their start.
        assert backups.split(tmp_path / "first") == 0
        records = set((backups.repository / operations.SPLITS).iterdir())
        assert backups.split(tmp_path / "second") == 2
    assert set((backups.repository / operations.SPLITS).iterdir()) == records
    assert not (tmp_path / "second").exists()


def test_replaces_interrupted_split_with_another_shard_count(
    backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for options in (("--shard", 0), ("--split-into", 3)):
        with monkeypatch.context() as patch, pytest.raises(Interrupted):  # noqa: PT012
            patch.setattr(restore, "_move_into_place", mock.Mock(side_effect=Interrupted))
            backups.split(tmp_path, *options)
    assert backups.split(tmp_path) == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["shard-0-of-2", "shard-1-of-2"]


def test_checks_space_before_downloading(
    backups: Backups, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "stat_disk", lambda _: DiskStats(free_bytes=1_000_000, total_bytes=8_000_000))
    assert backups.split(tmp_path) == 1
    advice = re.search(r"but only 1 MB are free.* a disk with (\d+) MB free", capsys.readouterr().err)
    assert advice is not None
    assert not list(tmp_path.rglob(RESTORE_DIR))
    size = int(advice[1]) * 1_000_000
    monkeypatch.setattr(restore, "stat_disk", lambda _: DiskStats(free_bytes=size, total_bytes=size))
    assert backups.split(tmp_path) == 0


def test_rejects_bucket_without_the_old_objects(backups: Backups, tmp_path: Path, capsys: Capture) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    assert backups.split(tmp_path / "data", "--bucket", bucket) == 2
    assert "pass the bucket of the old deployment" in capsys.readouterr().err
    assert backups.split(tmp_path / "data") == 0


@pytest.mark.parametrize("count", [0, 1, 257])
def test_rejects_invalid_shard_count(backups: Backups, tmp_path: Path, capsys: Capture, count: int) -> None:
    assert backups.split(tmp_path, "--split-into", count) == 2
    assert "must be a larger multiple" in capsys.readouterr().err
