"""Tests that a data directory cannot be used with another shard count."""

from pathlib import Path

import pytest

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.server.open_store import open_directory


@pytest.mark.parametrize(
    ("command", "file", "stored"),
    [
        ("serve --shards 2", "identity", 1),
        ("serve --shards 2", "shard-2-of-3/identity", 3),
        ("cluster up --shards 2", "n2/format", 1),
        ("cluster up --shards 2", "n1/shard-0-of-4/identity", 4),
        ("cluster up", "n3/shard-1-of-2/identity", 2),
    ],
)
def test_command_rejects_other_shard_count_and_creates_nothing(
    command: str, file: str, stored: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).touch()
    before = set(tmp_path.rglob("*"))
    assert main([*command.split(), "--data-dir", str(tmp_path)]) == 2
    assert f"Next step: start with --shards {stored}, or use a new --data-dir" in capsys.readouterr().err
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("flags", "message"),
    [({}, "created with --shards 2, not 1"), ({"shards": "2", "shard": "0"}, "Next step: omit --shard")],
)
def test_single_process_rejects_directory_of_sharded_host(flags: dict[str, str], message: str, tmp_path: Path) -> None:
    (tmp_path / "shard-0-of-2").mkdir()
    with pytest.raises(ConfigError, match=message):
        open_directory(Config.load({"data-dir": str(tmp_path), **flags}, {}, None))
    assert [entry.name for entry in tmp_path.iterdir()] == ["shard-0-of-2"]
