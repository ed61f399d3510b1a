"""Tests that every path setting expands ``~``, and that expansion abandons no data."""

import asyncio
import os
import subprocess
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client import FileOffsetStore, Tls, tokens
from durable_streams_client.admin.backup.repository import open_repository
from durable_streams_client.cli.main import main
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.server.embedded import EmbeddedNode
from durable_streams_common.home import expand_home

REFUSAL = "a directory named '~' holds data"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "my home"
    directory.mkdir()
    monkeypatch.setenv("HOME", str(directory))
    monkeypatch.chdir(tmp_path)
    return directory


@pytest.fixture
def literal(tmp_path: Path) -> Path:
    """A sharded data directory at the unexpanded path ``~/a/x``."""
    directory = tmp_path / "~/a/x"
    (directory / "shard-0-of-2").mkdir(parents=True)
    (directory / "shard-0-of-2/identity").write_text("kept")
    return directory


def test_explains_path_that_locale_cannot_encode(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsencode", lambda text: text.encode("ascii"))
        with pytest.raises(ConfigError, match=r"data-dir.*ascii; set PYTHONUTF8=1"):
            EmbeddedNode("donn\u00e9es")


def test_expands_settings_from_every_source(
    home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (home / "auth.toml").write_text(f'signing.keys = ["{"k" * 32}"]')
    (home / "node.toml").write_text('auth-file = "~/auth.toml"')
    monkeypatch.setenv("DURABLE_STREAMS_BUCKET", "~/bucket")
    (home / "bucket").mkdir()
    assert main(["config", "check", "--data-dir=~/data", "--config=~/node.toml"]) == 0
    settings = tomllib.loads(capsys.readouterr().out)
    assert settings["data-dir"] == f"{home}/data"
    assert settings["bucket"] == f"{home}/bucket"
    assert settings["auth-file"] == f"{home}/auth.toml"


def test_expands_sdk_arguments(home: Path) -> None:
    assert Tls("~/ca", "~/cert", "~/key") == Tls(f"{home}/ca", f"{home}/cert", f"{home}/key")
    (home / "offsets").write_text('{"reader": "7"}')
    assert asyncio.run(FileOffsetStore("~/offsets").load("reader")) == "7"
    (home / "auth.toml").write_text('signing.keys = ["key"]')
    assert tokens.signing_key(Path("~/auth.toml")) == "key"


@pytest.mark.parametrize("path", ["", "./data", "data/~/x", "/~/x"])
def test_keeps_other_paths(path: str) -> None:
    assert expand_home(path) == path


def test_explicit_literal_directory_survives_second_expansion(literal: Path) -> None:
    assert expand_home(Path(expand_home("./~/a/x"))) == str(literal)


def test_ignores_empty_literal_directory(home: Path) -> None:
    Path("~/x").mkdir(parents=True)
    assert expand_home("~/x") == f"{home}/x"


def test_accepts_link_to_home(home: Path) -> None:
    Path("~").symlink_to(home)
    (home / "x").touch()
    assert expand_home("~/x") == f"{home}/x"


@pytest.mark.usefixtures("literal")
def test_advised_command_moves_data() -> None:
    with pytest.raises(ValueError, match=REFUSAL) as refusal:
        expand_home("~/a/x")
    subprocess.run(["/bin/sh", "-c", str(refusal.value).partition("uses it: ")[2]], check=True)
    assert Path(expand_home("~/a/x"), "shard-0-of-2/identity").read_text() == "kept"


@pytest.mark.usefixtures("literal")
def test_advises_no_move_onto_existing_directory(home: Path) -> None:
    (home / "a/x").mkdir(parents=True)
    with pytest.raises(ValueError, match="exists too, so decide which one to keep"):
        expand_home("~/a/x")


@pytest.mark.usefixtures("literal")
@pytest.mark.parametrize("use", [EmbeddedNode, FileOffsetStore, lambda path: open_repository(path, {})])
def test_library_refuses_to_abandon_data(use: Callable[[str], object]) -> None:
    with pytest.raises((ConfigError, RepositoryError, ValueError), match=REFUSAL):
        use("~/a/x")


@pytest.mark.usefixtures("literal")
@pytest.mark.parametrize(
    "command",
    [
        "config check --shards 2 --data-dir=~/a/x",
        "config check --bucket=~/a/x",
        "config check --config=~/a/x",
        "cluster up --nodes 2 --data-dir=~/a/x",
        "DURABLE_STREAMS_DATA_DIR=~/a/x cluster up --nodes 2",
        "secure ~/a/x",
        "token mint --all * --auth-file=~/a/x",
        "admin restore backups ~/a/x",
        "admin restore ~/a/x data",
        "admin verify ~/a/x",
        "admin verify data --bucket=~/a/x",
        "admin recover ~/a/x",
        "export s --file=~/a/x --help",
        "import s ~/a/x surplus",
        "create s --metadata=@~/a/x --help",
        "migrate --paths-from=~/a/x --help",
        "admin recover data --from=~/a/x",
    ],
)
def test_command_refuses_to_abandon_data(
    command: str, home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = command.split()
    if "=" in argv[0]:
        monkeypatch.setenv(*argv.pop(0).split("="))
    try:
        status = main(argv)
    except SystemExit as error:
        status = error.code
    assert status != 0
    assert REFUSAL in capsys.readouterr().err
    assert not any(home.iterdir())


def test_looks_for_literal_directory_where_the_path_is_resolved() -> None:
    Path("etc/~").mkdir(parents=True)
    Path("etc/~/keys.json").touch()
    with pytest.raises(ValueError, match=REFUSAL):
        expand_home("~/keys.json", Path("etc"))
