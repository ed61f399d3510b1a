"""Data directories in which root and a service user have both created files."""

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.server import preflight
from durable_streams_cluster.server.open_store import open_single_node

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files for another user"),
]

SERVICE_ID = 54321
"""The user ID and group ID of the service. It has no account."""


@contextmanager
def as_service_user() -> Iterator[None]:
    """Run this process as the service user. The saved user ID stays 0, which allows the process to switch back."""
    group_ids = os.getresgid()
    os.setresgid(SERVICE_ID, SERVICE_ID, SERVICE_ID)
    os.setresuid(SERVICE_ID, SERVICE_ID, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(*group_ids)


def load_config(directory: Path, shards: int = 1) -> Config:
    return Config.load({"data-dir": str(directory), "shards": str(shards)}, {}, None)


def open_and_close(directory: Path) -> None:
    open_single_node(load_config(directory)).kv.close()


def give_to_service_user(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        os.chown(path, SERVICE_ID, SERVICE_ID)


def list_files(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_uid, path.stat().st_mtime_ns) for path in directory.rglob("*")}


def extract_command(message: str) -> list[str]:
    """Return the command at the end of an error message."""
    return shlex.split(message.rpartition(": ")[2])


@pytest.fixture
def empty_directory() -> Iterator[Path]:
    """Return a directory that the service user can reach, unlike ``tmp_path``. Its name needs quoting in a shell."""
    with tempfile.TemporaryDirectory(prefix="data dir ") as name:
        yield Path(name)


@pytest.fixture
def directory(empty_directory: Path) -> Path:
    """Return the data directory of a stopped node that runs as the service user."""
    open_and_close(empty_directory)
    give_to_service_user(empty_directory)
    return empty_directory


@pytest.mark.parametrize(("name", "mode"), [("db/CURRENT", 0o644), ("db/CURRENT", 0o622), ("db", 0o700)])
def test_node_refuses_file_of_root_until_printed_command_has_run(directory: Path, name: str, mode: int) -> None:
    os.chown(directory / name, 0, 0)
    (directory / name).chmod(mode)
    before = list_files(directory)
    with as_service_user(), pytest.raises(ConfigError, match=f"{name} belongs to another user") as raised:
        open_and_close(directory)
    assert list_files(directory) == before

    subprocess.run(extract_command(str(raised.value)), check=True)
    with as_service_user():
        open_and_close(directory)


def test_host_checks_every_shard_and_names_its_whole_directory(empty_directory: Path) -> None:
    db = empty_directory / "shard-1-of-2" / "db"
    db.mkdir(parents=True)
    give_to_service_user(empty_directory)
    (db / "000009.blob").touch(0o644)
    config = load_config(empty_directory, shards=2)
    with as_service_user(), pytest.raises(ConfigError, match=r"000009\.blob belongs to another user") as raised:
        preflight.check_files(config)
    assert extract_command(str(raised.value))[-1] == str(empty_directory)


def test_node_starts_on_group_writable_volume(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        os.chown(path, 0, SERVICE_ID)
        path.chmod(0o2770 if path.is_dir() else 0o660)
    with as_service_user():
        open_and_close(directory)


@pytest.mark.parametrize("name", ["lost+found", "db/lost+found"])
def test_node_starts_on_volume_with_lost_and_found(directory: Path, name: str) -> None:
    (directory / name).mkdir(0o700)
    with as_service_user():
        open_and_close(directory)


def test_node_starts_as_root(directory: Path) -> None:
    open_and_close(directory)


@pytest.mark.parametrize("command", ["verify", "recover"])
def test_inspection_as_root_leaves_no_file_of_root(directory: Path, command: str) -> None:
    main(["admin", command, str(directory)], environ={})
    assert {owner for owner, _ in list_files(directory).values()} == {SERVICE_ID}


def test_recovery_as_root_changes_nothing_and_prints_command_for_owner(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    program = "/opt/durable-streams/bin/durable-streams"
    arguments = ["admin", "recover", "--unsafe", "--yes", "c-1", str(directory)]
    monkeypatch.setattr(sys, "argv", [program, *arguments])
    before = list_files(directory)
    assert main(arguments, environ={}) == 2
    assert list_files(directory) == before

    command = extract_command(capsys.readouterr().err)
    position = command.index(program)
    assert command[position + 1 :] == arguments
    user_id = subprocess.run([*command[:position], "id", "-u"], capture_output=True, check=True).stdout
    assert int(user_id) == SERVICE_ID
