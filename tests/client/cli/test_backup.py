"""The output and the exit codes of ``admin backup``."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from durable_streams_client.admin.backup.manifest import Manifest, ShardBackup
from durable_streams_client.admin.backup.operations import list_backup_ids, list_backups
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import backup
from durable_streams_client.cli import main as cli
from durable_streams_client.cli.backup import _format_table
from durable_streams_client.errors import AdminError
from tests.client.admin.backup.fakes import FakeCheckpoint, back_up


class FakeAdmin:
    """A deployment whose checkpoints raise ``failure`` while it is sealed."""

    def __init__(self) -> None:
        self.mode = "writable"
        self.failure: BaseException = AdminError("an object is missing")

    async def status(self) -> str:
        return self.mode

    async def set_write_mode(self, mode: str, *, unseal: bool = False) -> None:
        if unseal or self.mode != "sealed":
            self.mode = mode

    @contextlib.asynccontextmanager
    async def checkpoints(self) -> AsyncIterator[tuple[str, list[FakeCheckpoint]]]:
        if self.mode == "sealed":
            raise self.failure
        yield "c", [FakeCheckpoint(CURRENT=b"new")]


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> FakeAdmin:
    fake = FakeAdmin()
    monkeypatch.setattr(backup, "Admin", lambda *_: fake)
    monkeypatch.setattr(backup, "is_sealed", lambda mode: mode == "sealed")
    monkeypatch.setattr(backup, "bucket_failure", lambda _: None)
    monkeypatch.setattr(backup, "list_write_modes", lambda mode: {mode})
    monkeypatch.setattr("os.setpriority", lambda *_: None)  # It would permanently lower this process's priority.
    return fake


def run(*arguments: object) -> int:
    return cli.main(["admin", "backup", *map(str, arguments)], {})


@pytest.mark.usefixtures("admin")
def test_keep_exits_with_5_until_the_backups_of_another_deployment_are_deleted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = back_up(FakeCheckpoint(cluster="c-old", CURRENT=b"old"), FileRepository(tmp_path))
    assert run("create", tmp_path, "--keep", 1) == 5
    assert old.id in capsys.readouterr().err
    assert run("delete", tmp_path, old.id) == 0
    assert capsys.readouterr().out == f"deleted: {old.id}\n"
    assert run("create", tmp_path, "--keep", 1) == 0


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("action", ["list", "verify", "delete"])
def test_rejects_location_without_repository(tmp_path: Path, action: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("create", tmp_path / "backups") == 0
    (tmp_path / "unmounted").mkdir()
    paths = sorted(tmp_path.rglob("*"))
    for location in (tmp_path, tmp_path / "typo", tmp_path / "unmounted"):
        assert run(action, location) == 1
        assert "is not a backup repository" in capsys.readouterr().err
    assert sorted(tmp_path.rglob("*")) == paths


@pytest.mark.usefixtures("admin")
def test_create_reports_only_a_new_repository(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("create", tmp_path) == 0
    assert "created a new repository" in capsys.readouterr().err
    assert run("create", tmp_path) == 0
    assert "created a new repository" not in capsys.readouterr().err


def test_retry_of_failed_first_backup_reports_empty_repository(
    admin: FakeAdmin, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.mode = "sealed"
    assert run("create", tmp_path) == 1
    capsys.readouterr()
    admin.mode = "writable"
    assert run("create", tmp_path) == 0
    assert "has no earlier backups" in capsys.readouterr().err
    assert run("create", tmp_path) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("action", ["list", "verify"])
def test_names_backups_that_another_tool_has_deleted(
    tmp_path: Path, action: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    hidden = back_up(FakeCheckpoint(), FileRepository(tmp_path))
    (tmp_path / "backups" / f"{hidden.id}.json").unlink()
    monkeypatch.setattr(FileRepository, "list_recoverable", lambda *_: [f"{hidden.id}.json"])
    run(action, tmp_path)
    errors = capsys.readouterr().err
    assert hidden.id in errors
    assert "remove the delete markers" in errors


@pytest.mark.usefixtures("admin")
def test_repository_outlives_its_backups(tmp_path: Path) -> None:
    assert run("create", tmp_path) == 0
    assert run("delete", tmp_path, *list_backup_ids(FileRepository(tmp_path))) == 0
    assert run("list", tmp_path) == 0
    assert run("create", tmp_path) == 0


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("name", ["files/" + "0" * 64, "backups/settings.json"])
def test_create_refuses_location_with_files_of_another_tool(tmp_path: Path, name: str) -> None:
    foreign = tmp_path / name
    foreign.parent.mkdir()
    foreign.touch()
    assert run("create", tmp_path) == 1
    assert foreign.exists()


@pytest.mark.usefixtures("admin")
def test_delete_rejects_unknown_backup_or_repository(tmp_path: Path) -> None:
    back_up(FakeCheckpoint(), FileRepository(tmp_path))
    assert run("delete", tmp_path, "typo") == 1
    assert run("delete", tmp_path / "typo") == 1
    assert not (tmp_path / "typo").exists()


@pytest.mark.parametrize("mode", ["writable", "read-only", "sealed"])
def test_refused_final_backup_leaves_the_write_mode_unchanged(tmp_path: Path, admin: FakeAdmin, mode: str) -> None:
    admin.mode = mode
    assert run("create", tmp_path, "--final") == 1
    assert admin.mode == mode


@pytest.mark.parametrize(("mode", "count"), [("writable", 1), ("read-only", 1), ("sealed", 0)])
def test_ordinary_backup_precedes_every_new_seal(tmp_path: Path, admin: FakeAdmin, mode: str, count: int) -> None:
    admin.mode = mode
    run("create", tmp_path, "--final")
    assert len(list_backups(FileRepository(tmp_path)).backups) == count


def test_interrupted_final_backup_undoes_its_seal(tmp_path: Path, admin: FakeAdmin) -> None:
    admin.failure = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        run("create", tmp_path, "--final")
    assert admin.mode == "writable"


def test_failed_final_backup_keeps_the_seal_if_another_backup_may_be_final(
    tmp_path: Path, admin: FakeAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def seal_and_back_up(mode: str, *, unseal: bool = False) -> None:
        admin.mode = mode
        await asyncio.to_thread(back_up, FakeCheckpoint(), FileRepository(tmp_path))

    monkeypatch.setattr(admin, "set_write_mode", seal_and_back_up)
    assert run("create", tmp_path, "--final") == 1
    assert admin.mode == "sealed"


def test_list_names_the_node_of_each_shard() -> None:
    shards = tuple(ShardBackup(node, "7", 1, 2, 0, "0.1.0", 1, (), 1, seal_id="") for node in ("n2", "n1"))
    header, row = _format_table([Manifest("b", "2026-01-01T00:00:00Z", "c-1", shards)]).splitlines()
    assert row[header.index("NODE") :].split()[0] == "n2,n1"


def test_list_marks_final_backups() -> None:
    shards = [ShardBackup("n1", "7", 1, 2, 0, "0.1.0", 1, (), 1, seal_id) for seal_id in ("", "seal")]
    table = _format_table([Manifest("b", "2026-01-01T00:00:00Z", "c-1", (shard,)) for shard in shards])
    assert [line.split()[-1] for line in table.splitlines()] == ["FINAL", "no", "yes"]
