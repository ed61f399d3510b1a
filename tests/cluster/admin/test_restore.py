"""Restoring backups of a running node: a restore completes or fails cleanly, and can resume after interruption."""

import io
import itertools
import json
import shutil
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from durable_streams_client import WriterLease
from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main
from durable_streams_client.errors import LeaseExpiredError, RepositoryError
from durable_streams_client.sync import Client
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.admin.restore import restore
from durable_streams_cluster.common.errors import ConfigError, NewerBuildRequired, StorageError
from durable_streams_cluster.storage.data_dir import DataDir
from tests.support.server_process import Server, running

pytestmark = pytest.mark.integration

APPENDS = ("first ", "second ", "lost")
EXPIRES_AT_MS = 32_503_680_000_000


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> FileRepository:
    """A repository with two backups of a node, which accepted one more append after the second."""
    folder = tmp_path_factory.mktemp("backups")
    with running(Server(folder / "node")) as node, Client(f"127.0.0.1:{node.ports['grpc']}") as client:
        target = ["--target", f"127.0.0.1:{node.ports['grpc']}"]
        stream = client.stream("s", content_type="text/plain")
        stream.create(ttl_s=3600)
        stream.set_lifetime(expires_at_ms=EXPIRES_AT_MS)
        leased = client.stream("leased", content_type="text/plain")
        leased.create(lease=WriterLease(2, "died"))
        writer = leased.producer()
        for text in APPENDS:
            stream.append(text.encode())
            if text != APPENDS[-1]:
                with mock.patch("os.setpriority"):  # The command would permanently lower this process's priority.
                    assert main.main(["admin", "backup", "create", str(folder / "kept"), *target]) == 0
        writer.close_stream("done")
        (folder / "kept" / "lost").write_text(stream.head().offset)
        (folder / "kept" / "cluster").write_text(fetch_readiness(node))
    return FileRepository(folder / "kept")


def fetch_readiness(node: Server) -> str:
    """Return the node's verbose readiness report, which includes its cluster ID."""
    with urllib.request.urlopen(f"{node.ops_url}/readyz?verbose") as response:
        return str(response.read().decode())


def fake_randrange() -> Callable[[int], int]:
    numbers = itertools.count(1_000)
    return lambda limit: next(numbers) % limit


def restore_backup(
    backups: FileRepository, directory: Path, backup: Manifest | None = None, node: str | None = None
) -> str:
    (identity,) = restore(
        backups,
        backup or operations.list_backups(backups).backups[-1],
        directory,
        node,
        fake_randrange(),
        lambda *_: None,
        on_warning=pytest.fail,
    ).identities
    return identity.cluster


def test_restores_only_writes_acknowledged_before_backup(backups: FileRepository, tmp_path: Path) -> None:
    server = Server(tmp_path, ["--node", "other"])
    cluster = restore_backup(backups, tmp_path / "data", node="other")
    with backups.open("cluster") as old_cluster:
        assert cluster not in old_cluster.read().decode()
    with running(server), Client(f"127.0.0.1:{server.ports['grpc']}") as client:
        stream = client.stream("s", content_type="text/plain")
        assert b"".join(stream.read().bodies) == b"first second "
        assert (stream.head().ttl_s, stream.head().expires_at_ms) == (None, EXPIRES_AT_MS)
        stream.append(b"new!")
        with backups.open("lost") as file:
            lost = file.read().decode()
        assert stream.head().offset != lost
        with pytest.raises(urllib.error.HTTPError) as raised:
            urllib.request.urlopen(f"{server.stream('s')}?offset={lost}")
        assert raised.value.code == 410
        raised.value.close()


def test_restored_writer_lease_expires_with_its_final_message(backups: FileRepository, tmp_path: Path) -> None:
    server = Server(tmp_path)
    restore_backup(backups, tmp_path / "data")
    with running(server), Client(f"127.0.0.1:{server.ports['grpc']}") as client:
        stream = client.stream("leased", content_type="text/plain")
        with stream.consume() as pages:
            assert [body for page in pages for body in page.bodies] == [b"died"]
        with pytest.raises(LeaseExpiredError):
            stream.append(b"late")


def test_restored_node_reports_overdue_erasure_until_its_first_cycle_ends(
    backups: FileRepository, tmp_path: Path
) -> None:
    def erasure_age_s() -> float:
        with urllib.request.urlopen(f"{server.ops_url}/metrics") as response:
            lines = response.read().decode().splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith("durable_streams_erasure_age_seconds"))

    server = Server(tmp_path)
    deadline_s = 7 * 24 * 3600
    restore_backup(backups, tmp_path / "data")
    with running(server):
        assert erasure_age_s() > deadline_s
        timeout_at = time.monotonic() + 90
        while erasure_age_s() > deadline_s:
            assert time.monotonic() < timeout_at, "no erasure cycle has completed"
            time.sleep(0.2)  # Poll, because the node is another process and reports this only as a metric.


def test_restores_older_backup_by_id(
    backups: FileRepository, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    location = str(backups._path)
    first = operations.list_backups(backups).backups[0]
    command = ["admin", "restore", location, str(tmp_path / "data"), "--backup", first.id, "-o", "json"]
    assert main.main(command) == 0
    assert json.loads(capsys.readouterr().out)["backup"] == first.id
    assert main.main(["admin", "verify", str(tmp_path / "data")]) == 0
    assert "intact; n1 of cluster" in capsys.readouterr().out
    assert main.main(command) == 2
    assert "the directory is not empty" in capsys.readouterr().err


class InterruptingRepository(FileRepository):
    """A repository that raises KeyboardInterrupt after a given number of files have been opened."""

    remaining = 0

    def open(self, name: str) -> io.BufferedReader:  # type: ignore[override]
        self.remaining -= 1
        if self.remaining < 0:
            raise KeyboardInterrupt
        return super().open(name)  # type: ignore[return-value]


def test_resumes_after_interruption_at_any_point(
    backups: FileRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = operations.list_backups(backups).backups[-1]
    data = tmp_path / "data"
    interrupting = InterruptingRepository(backups._path)
    allowed_reads = 0
    for _ in range(len(backup.files)):
        interrupting.remaining = 3
        allowed_reads += 3
        try:
            restore_backup(interrupting, data, backup)
            break
        except KeyboardInterrupt:
            with pytest.raises(ConfigError, match="is not a data directory"):
                inspect_data_dir(data)
    assert allowed_reads - interrupting.remaining == len(backup.files), "each file is read once"
    assert inspect_data_dir(data).corruption == ""

    original_rename = Path.rename
    for stop in range(5):
        data = tmp_path / f"moved-{stop}"
        renames = itertools.count()

        def rename(
            self: Path, target: Path, renames: Iterator[int] = renames, stop: int = stop, data: Path = data
        ) -> Path:
            if Path(target).parent == data and next(renames) == stop:
                raise KeyboardInterrupt
            return original_rename(self, target)

        monkeypatch.setattr(Path, "rename", rename)
        with pytest.raises(KeyboardInterrupt):
            restore_backup(backups, data, backup)
        monkeypatch.undo()
        assert not (data / "db").exists()
        with pytest.raises(StorageError, match="admin restore command again"):
            DataDir.open(data)
        restore_backup(backups, data, backup)
        assert inspect_data_dir(data).corruption == ""


def test_deletes_partial_download_of_killed_restore(backups: FileRepository, tmp_path: Path) -> None:
    backup = operations.list_backups(backups).backups[-1]
    data = tmp_path / "data"
    interrupting = InterruptingRepository(backups._path)
    interrupting.remaining = 1
    with pytest.raises(KeyboardInterrupt):
        restore_backup(interrupting, data, backup)
    partial = data / "restoring" / "db" / "CURRENT.0123456789abcdef.part"
    partial.parent.mkdir(exist_ok=True)
    partial.touch()
    partial.with_name("CURRENT").unlink(missing_ok=True)
    restore_backup(backups, data, backup)
    assert not [*data.rglob("*.part")]


def test_resumes_only_with_same_backup_and_node_name(
    backups: FileRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = operations.list_backups(backups).backups
    with monkeypatch.context() as patch:
        patch.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restore_backup(backups, tmp_path / "data", first)
    restore_backup(backups, tmp_path / "data", second, node="other")
    report = inspect_data_dir(tmp_path / "data")
    assert (report.node, report.corruption) == ("other", "")
    raft_state = report.summary
    assert raft_state is not None
    assert raft_state.applied.index >= second.index

    with monkeypatch.context() as patch:
        patch.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restore_backup(backups, tmp_path / "mixed", first)
    # Interrupt a different restore while it deletes the first one's files. The leftovers must not be resumed.
    with monkeypatch.context() as patch:
        patch.setattr("durable_streams_cluster.admin.staging.shutil.rmtree", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restore_backup(backups, tmp_path / "mixed", second)
    largest = max((tmp_path / "mixed").rglob("*.sst"), key=lambda file: file.stat().st_size)
    largest.unlink()
    with monkeypatch.context() as patch:
        patch.setattr("durable_streams_cluster.admin.restore._move_into_place", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            restore_backup(backups, tmp_path / "mixed", first)
    assert inspect_data_dir(tmp_path / "mixed" / "restoring").corruption == ""
    (tmp_path / "mixed" / "identity").write_text("foreign")
    with pytest.raises(ConfigError, match="it contains identity"):
        restore_backup(backups, tmp_path / "mixed", first)
    assert (tmp_path / "mixed" / "identity").read_text() == "foreign"


def test_rejects_corrupt_or_missing_file(backups: FileRepository, tmp_path: Path) -> None:
    backup = operations.list_backups(backups).backups[-1]
    largest = max(backup.files, key=lambda file: file.size)
    repository = FileRepository(tmp_path / "kept")
    for digest in {file.sha256 for file in backup.files}:
        with backups.open(f"files/{digest}") as file:
            content = bytearray(file.read())
        if digest == largest.sha256:
            content[len(content) // 2] ^= 1
        repository.put(f"files/{digest}", io.BytesIO(content))
    with pytest.raises(RepositoryError, match=f"{largest.path} is corrupt in this backup"):
        restore_backup(repository, tmp_path / "data", backup)
    repository.delete(f"files/{largest.sha256}")
    with pytest.raises(RepositoryError, match=f"{largest.path} is missing from this backup"):
        restore_backup(repository, tmp_path / "data", backup)
    assert not (tmp_path / "data").exists()


def test_refusal_leaves_nothing_in_directory_with_other_files(backups: FileRepository, tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("")
    with pytest.raises(ConfigError, match="it contains notes"):
        restore_backup(backups, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["notes"]


def test_rejects_backup_from_newer_build(backups: FileRepository, tmp_path: Path) -> None:
    backup = operations.list_backups(backups).backups[-1]
    backup = replace(backup, shards=(replace(backup.shards[0], feature_level=1000, version="9.0"),))
    with pytest.raises(NewerBuildRequired, match=r"by version 9\.0 and needs feature level 1000"):
        restore_backup(backups, tmp_path / "data", backup)


def test_reports_unwritable_directory(backups: FileRepository, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match="is not a directory"):
        restore_backup(backups, tmp_path / "file" / "data")


def test_requires_backup_id_if_repository_has_several_clusters(
    backups: FileRepository, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression: after a total loss, a newly bootstrapped, empty cluster had the newest backup."""
    location = tmp_path / "kept"
    shutil.copytree(backups._path, location)
    newest = operations.list_backups(backups).backups[-1]
    empty = replace(newest, id="99990101T000000Z-9", cluster="c-empty", shards=(replace(newest.shards[0], files=()),))
    FileRepository(location).put(f"backups/{empty.id}.json", io.BytesIO(empty.to_json()))
    assert main.main(["admin", "restore", str(location), str(tmp_path / "data")]) == 1
    stderr = capsys.readouterr().err
    assert "has backups of several clusters" in stderr
    for backup in (newest, empty):
        assert f"--backup {backup.id} (cluster {backup.cluster}, {backup.size} bytes)" in stderr
    assert "\\n" not in stderr
    assert not (tmp_path / "data").exists()
