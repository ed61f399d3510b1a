"""The stored data directory of every feature level opens and returns its original content."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.streams.outcomes import Appended
from tests.compat.content import append, described, streams_in

HERE = Path(__file__).parent
LEVELS = sorted(HERE.glob("level-*"))


def test_the_present_level_is_among_them() -> None:
    assert [each.name for each in LEVELS] == [f"level-{level}" for level in range(1, FEATURE_LEVEL + 1)], (
        "run python -m tests.compat to generate the fixture for the current feature level"
    )


@pytest.mark.parametrize("level", LEVELS, ids=lambda level: level.name)
def test_opens_and_shows_what_was_stored(level: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(level / "data", data)
    expected = (level / "content.jsonl").read_text()
    paths = [line["path"] for line in map(json.loads, expected.splitlines()) if "path" in line]
    assert described(data, paths) == expected
    assert described(data, paths) == expected, "the content changed after this build wrote to the directory"


@pytest.mark.parametrize("level", LEVELS, ids=lambda level: level.name)
def test_takes_appends(level: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(level / "data", data)

    async def go() -> None:
        async with streams_in(data) as (streams, _):
            assert isinstance(await streams.append(append("produced", b"more")), Appended)

    asyncio.run(go())
    assert '"more"' in described(data, ["produced"])
