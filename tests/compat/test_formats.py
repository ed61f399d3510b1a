"""The stored data directory of every feature level opens and returns its original content."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.streams.outcomes import Appended
from tests.compat.content import append, describe_sync, serve_directory

HERE = Path(__file__).parent
LEVELS = sorted(HERE.glob("level-*"))


def test_every_feature_level_has_a_fixture() -> None:
    assert [fixture.name for fixture in LEVELS] == [f"level-{level}" for level in range(1, FEATURE_LEVEL + 1)], (
        "run python -m tests.compat to generate the fixture for the current feature level"
    )


@pytest.mark.parametrize("level", LEVELS, ids=lambda level: level.name)
def test_fixture_content_is_unchanged(level: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(level / "data", data)
    expected = (level / "content.jsonl").read_text()
    paths = [line["path"] for line in map(json.loads, expected.splitlines()) if "path" in line]
    assert describe_sync(data, paths) == expected
    assert describe_sync(data, paths) == expected, "the content changed after this build wrote to the directory"


@pytest.mark.parametrize("level", LEVELS, ids=lambda level: level.name)
def test_fixture_accepts_appends(level: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(level / "data", data)

    async def append_more() -> None:
        async with serve_directory(data) as (streams, _):
            assert isinstance(await streams.submit(append("produced", b"more")), Appended)

    asyncio.run(append_more())
    assert '"more"' in describe_sync(data, ["produced"])
