"""Restoring backups of a running node: a restore completes or fails cleanly, and can resume after interruption."""

import io
import itertools
import json
import shutil
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Folder
from durable_streams_client.cli import main
from durable_streams_client.errors import PlaceError
from durable_streams_client.sync import Client
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.admin.restore import restore
from durable_streams_cluster.common.errors import ConfigError, FromNewerBuild, StorageError
from durable_streams_cluster.storage.data_dir import DataDir
from tests.support.server_process import Server, running

pytestmark = pytest.mark.integration

CAPTURED = ("first ", "second ", "lost")


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Folder:
    """A repository with two backups of a node, which accepted one more append after the second."""
    folder = tmp_path_factory.mktemp("backups")
    with running(Server(folder / "node")) as node, Client(f"127.0.0.1:{node.ports['grpc']}") as client:
        target = ["--target", f"127.0.0.1:{node.ports['grpc']}"]
        stream = client.stream("s", content_type="text/plain")
        stream.create()
        for text in CAPTURED:
            stream.append(text.encode())
            if text != CAPTURED[-1]:
                assert main.main(["admin", "backup", "create", str(folder / "kept"), *target]) == 0
        (folder / "kept" / "lost").write_text(stream.head().offset)
        (folder / "kept" / "cluster").write_text(look_at(node))
    return Folder(folder / "kept")


def look_at(node: Server) -> str:
    """Return the node's verbose readiness report, which includes its cluster ID."""
    with urllib.request.urlopen(f"{node.ops_url}/readyz?verbose") as answer:
        return str(answer.read().decode())


def counting() -> Callable[[int], int]:
    numbers = itertools.count(1_000)
    return lambda below: next(numbers) % below


def restored(backups: Folder, to: Path, backup: Manifest | None = None, node: str | None = None) -> str:
    made = restore(backups, backup or operations.listed(backups).backups[-1], to, node, counting(), lambda _: None)
    return made.cluster


def test_what_was_acknowledged_before_is_there_and_what_came_later_is_gone(backups: Folder, tmp_path: Path) -> None:
    server = Server(tmp_path, ["--node", "other"])
    cluster = restored(backups, tmp_path / "data", node="other")
    with backups.open("cluster") as former:
        assert cluster not in former.read().decode()
    with running(server), Client(f"127.0.0.1:{server.ports['grpc']}") as client:
        stream = client.stream("s", content_type="text/plain")
        assert b"".join(stream.read().bodies) == b"first second "
        stream.append(b"new!")
        with backups.open("lost") as file:
            lost = file.read().decode()
        assert stream.head().offset != lost
        with pytest.raises(urllib.error.HTTPError) as gone:
            urllib.request.urlopen(f"{server.stream('s')}?offset={lost}")
        assert gone.value.code == 410
        gone.value.close()


def test_an_older_one_can_be_chosen(backups: Folder, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, first = str(backups._path), operations.listed(backups).backups[0]
    command = ["admin", "restore", place, str(tmp_path / "data"), "--backup", first.id, "-o", "json"]
    assert main.main(command) == 0
    assert json.loads(capsys.readouterr().out)["backup"] == first.id
    assert main.main(["admin", "verify", str(tmp_path / "data")]) == 0
    assert "intact; n1 of cluster" in capsys.readouterr().out
    assert main.main(command) == 2
    assert "the directory is not empty" in capsys.readouterr().err


class Ending(Folder):
    """A repository that raises KeyboardInterrupt after a given number of files have been opened."""

    left = 0

    def open(self, name: str) -> io.BufferedReader:  # type: ignore[override]
        self.left -= 1
        if self.left < 0:
            raise KeyboardInterrupt
        return super().open(name)  # type: ignore[return-value]


def test_it_can_be_ended_at_any_moment_and_goes_on(
    backups: Folder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup, data = operations.listed(backups).backups[-1], tmp_path / "data"
    ending = Ending(backups._path)
    asked = 0
    for _ in range(len(backup.files)):
        ending.left = 3
        asked += 3
        try:
            restored(ending, data, backup)
            break
        except KeyboardInterrupt:
            with pytest.raises(ConfigError, match="is not a data directory"):
                inspect_data_dir(data)
    assert asked - ending.left == len(backup.files), "each file is read once"
    assert inspect_data_dir(data).damage == ""

    moves = Path.rename
    for stop in range(4):
        data, done = tmp_path / f"moved-{stop}", itertools.count()

        def rename(self: Path, target: Path, done: Iterator[int] = done, stop: int = stop, data: Path = data) -> Path:
            if Path(target).parent == data and next(done) == stop:
                raise KeyboardInterrupt
            return moves(self, target)

        monkeypatch.setattr(Path, "rename", rename)
        with pytest.raises(KeyboardInterrupt):
            restored(backups, data, backup)
        monkeypatch.undo()
        assert not (data / "db").exists()
        with pytest.raises(StorageError, match="admin restore, again"):
            DataDir.open(data)
        restored(backups, data, backup)
        assert inspect_data_dir(data).damage == ""


def test_what_was_ended_is_gone_on_with_only_by_the_same_command(
    backups: Folder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = operations.listed(backups).backups
    with monkeypatch.context() as ended:
        ended.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restored(backups, tmp_path / "data", first)
    restored(backups, tmp_path / "data", second, node="other")
    found = inspect_data_dir(tmp_path / "data")
    assert (found.node, found.damage) == ("other", "")
    held = found.held
    assert held is not None
    assert held.applied.index >= second.index

    with monkeypatch.context() as ended:
        ended.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restored(backups, tmp_path / "mixed", first)
    # Interrupt a different restore while it deletes the first one's files. The leftovers must not be resumed.
    with monkeypatch.context() as ended:
        ended.setattr("durable_streams_cluster.admin.restore.shutil.rmtree", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restored(backups, tmp_path / "mixed", second)
    largest = max((tmp_path / "mixed").rglob("*.sst"), key=lambda file: file.stat().st_size)
    largest.unlink()
    with monkeypatch.context() as ended:
        ended.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restored(backups, tmp_path / "mixed", first)
    assert inspect_data_dir(tmp_path / "mixed" / "restoring").damage == ""
    (tmp_path / "mixed" / "identity").write_text("foreign")
    with pytest.raises(ConfigError, match="it contains identity"):
        restored(backups, tmp_path / "mixed", first)
    assert (tmp_path / "mixed" / "identity").read_text() == "foreign"


def test_one_flipped_bit_is_refused(backups: Folder, tmp_path: Path) -> None:
    backup = operations.listed(backups).backups[-1]
    largest = max(backup.files, key=lambda file: file.size)
    kept = Folder(tmp_path / "kept")
    for digest in {file.sha256 for file in backup.files}:
        with backups.open(f"files/{digest}") as file:
            content = bytearray(file.read())
        if digest == largest.sha256:
            content[len(content) // 2] ^= 1
        kept.put(f"files/{digest}", io.BytesIO(content))
    with pytest.raises(PlaceError, match=f"{largest.path} is corrupt in this backup"):
        restored(kept, tmp_path / "data", backup)
    kept.delete(f"files/{largest.sha256}")
    with pytest.raises(PlaceError, match=f"{largest.path} is missing from this backup"):
        restored(kept, tmp_path / "data", backup)
    assert not (tmp_path / "data" / "db").exists()


def test_a_backup_of_a_newer_build_is_refused(backups: Folder, tmp_path: Path) -> None:
    document = json.loads(operations.listed(backups).backups[-1].to_json())
    backup = operations.parse(json.dumps(document | {"feature_level": 1000, "version": "9.0"}).encode())
    with pytest.raises(FromNewerBuild, match=r"by version 9\.0 and needs feature level 1000"):
        restored(backups, tmp_path / "data", backup)


def test_a_place_that_cannot_be_written_is_told(backups: Folder, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match="is not a directory"):
        restored(backups, tmp_path / "file" / "data")


def test_of_several_clusters_one_has_to_be_named(
    backups: Folder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression: after a total loss, a newly bootstrapped, empty cluster had the newest backup."""
    place = tmp_path / "kept"
    shutil.copytree(backups._path, place)
    newest = operations.listed(backups).backups[-1]
    empty = replace(newest, id="99990101T000000Z-1", cluster="c-empty", files=())
    Folder(place).put(f"backups/{empty.id}.json", io.BytesIO(empty.to_json()))
    assert main.main(["admin", "restore", str(place), str(tmp_path / "data")]) == 1
    said = capsys.readouterr().err
    assert "has backups of several clusters" in said
    for backup in (newest, empty):
        assert f"--backup {backup.id}   cluster {backup.cluster}" in said
    assert not (tmp_path / "data").exists()
