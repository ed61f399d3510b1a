"""Tests of the corruption injector and of the supervisor."""

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.robustness.chaos.corruption import FILE_PATTERNS, CorruptionEnvironment, corrupt_file
from tests.robustness.chaos.supervisor import Supervisor


def test_cycles_through_all_corruption_cases(tmp_path: Path) -> None:
    env = CorruptionEnvironment(tmp_path, 3)
    rng = random.Random(1)
    all_cases = {(kind, truncate) for kind in FILE_PATTERNS for truncate in (False, True)}
    for _ in range(2):
        assert {env.next_case(rng) for _ in all_cases} == all_cases


@pytest.mark.parametrize("truncate", [False, True])
def test_corrupts_one_file_of_requested_kind(tmp_path: Path, *, truncate: bool) -> None:
    (tmp_path / "db").mkdir()
    for name in ("db/000001.log", "db/000002.sst", "format"):
        (tmp_path / name).write_bytes(bytes(100))
    description = corrupt_file(tmp_path, "WAL", random.Random(1), truncate=truncate)
    assert description.startswith("WAL: ")
    assert "000001.log" in description
    content = (tmp_path / "db" / "000001.log").read_bytes()
    assert len(content) < 100 if truncate else sum(byte.bit_count() for byte in content) == 1
    assert (tmp_path / "db" / "000002.sst").read_bytes() == (tmp_path / "format").read_bytes() == bytes(100)


class FailingNode:
    """A fake node that exits once with each of the given error messages, and then stays up."""

    name = "n1"

    def __init__(self, data_dir: Path, code: int, messages: Sequence[str]) -> None:
        self.data_dir = data_dir
        self.process: Any = self
        self.code = code
        self.messages = list(messages)
        self.starts = 1
        self.recovered = asyncio.Event()

    @property
    def should_run(self) -> bool:
        return self.starts <= len(self.messages)

    @property
    def running(self) -> bool:
        return not self.should_run

    @property
    def stderr(self) -> str:
        return "".join(f"durable-streams: error: {message}\n" for message in self.messages[: self.starts])

    def wait(self) -> int:
        return self.code

    def launch(self) -> None:
        self.starts += 1
        if self.running:
            self.recovered.set()


WIPE_ADVICE = "identity is corrupt. Next step: start the node on a new --data-dir"
RESTORE_ADVICE = "000012.sst is corrupt. Next step: restore a backup"


@pytest.mark.parametrize(
    ("code", "messages", "starts", "wiped", "violation"),
    [
        (1, [RESTORE_ADVICE], 2, False, ""),
        (1, [WIPE_ADVICE], 2, False, ""),
        (1, [WIPE_ADVICE, WIPE_ADVICE], 3, True, ""),
        (1, [RESTORE_ADVICE, RESTORE_ADVICE], 2, False, "does not advise a new directory"),
        (1, ["data is corrupt"], 1, False, "without recovery instructions"),
        (-11, [WIPE_ADVICE], 1, False, "exited with code -11"),
    ],
)
def test_supervisor_follows_only_wipe_instructions(
    tmp_path: Path, code: int, messages: Sequence[str], starts: int, violation: str, *, wiped: bool
) -> None:
    data_dir = tmp_path / "data"
    data_dir.mkdir()
    node = FailingNode(data_dir, code, messages)
    cluster: Any = type("Cluster", (), {"nodes": [node]})

    supervisor = Supervisor(cluster)
    asyncio.run(supervisor.run(node.recovered))
    assert (node.starts, not data_dir.exists()) == (starts, wiped)
    assert len(supervisor.violations) == bool(violation)
    assert violation in "".join(supervisor.violations)
