"""A short run of each fault kind. ``make chaos`` does longer runs.

CHAOS_SEED replays the random choices of a run, but not its timing. Network faults need root.
"""

import asyncio
import os
import secrets
from pathlib import Path

import pytest

from tests.robustness.chaos.kinds import ALL_KINDS, KINDS, SHARDED_KINDS, FaultKind
from tests.robustness.chaos.run import COLUMNS, RunResult, run
from tests.support.history.checker import check
from tests.support.history.records import Op, line

SEED = os.environ.get("CHAOS_SEED") or secrets.token_hex(4)
INJECTED_TWICE = ("kill", "pause", "term", "partition", "narrow")
SMOKE = ("kill", "partition")
"""The kinds that run in the integration tier."""
SMOKE_MARKS = (pytest.mark.integration, pytest.mark.serial)
NIGHTLY_MARK = pytest.mark.nightly(part="chaos")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=SMOKE_MARKS if name in SMOKE else NIGHTLY_MARK) for name in ALL_KINDS]
)
def test_cluster_keeps_guarantees_under_faults(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    times = 6 if name == "upgrade" else 2 if name in INJECTED_TWICE else 1
    run_and_check(name, KINDS[name], tmp_path, capsys, times=times)


@NIGHTLY_MARK
@pytest.mark.parametrize("name", ["kill", "pause", "partition"])
def test_sharded_cluster_keeps_guarantees_under_faults(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = run_and_check(name, SHARDED_KINDS[name], tmp_path, capsys, times=2, shards=2)
    assert any(op.source and op.outcome == "acked" for op in result.ops)


def run_and_check(
    name: str, kind: FaultKind, folder: Path, capsys: pytest.CaptureFixture[str], *, times: int, shards: int = 1
) -> RunResult:
    """Inject ``times`` faults, and fail on any violation other than a missed time limit."""
    assert not kind.environment.unavailable_reason(), (
        f"cannot inject {name!r} faults on this machine: {kind.environment.unavailable_reason()}"
    )
    log_lines: list[str] = []
    result = asyncio.run(run(name, kind, 3, folder, SEED, shards=shards, times=times, quick=True, log=log_lines.append))
    with capsys.disabled():
        print("", f"CHAOS_SEED={SEED} {name}", *log_lines, result, *result.timing_violations, sep="\n", flush=True)
    violations = [*result.history_violations, *result.other_violations]
    assert not violations, "\n".join([f"CHAOS_SEED={SEED}", *violations[:50]])
    assert len(result.injections) == times
    assert sum(op.outcome == "acked" for op in result.ops if op.writes) > 300
    return result


def make_history(*content: str, appended: tuple[str, ...] = ("a", "b", "c")) -> list[Op]:
    """Return a history of sequential, acknowledged appends of ``appended``, then a read that returns ``content``."""
    ops = [Op(kind="create", path="s", sent=0.1, completed_at=0.2, outcome="acked", next=offset_at(0))]
    for number, label in enumerate(appended, 1):
        op = Op(kind="append", path="s", client=label, sent=number, completed_at=number + 0.5, outcome="acked")
        op.body = line(label)
        op.next = offset_at(number * len(line("a")))
        ops.append(op)
    body = "".join(map(line, content))
    read = Op(
        kind="read",
        path="s",
        sent=10.0,
        completed_at=11.0,
        outcome="acked",
        start=offset_at(0),
        next=offset_at(len(body)),
    )
    read.body = body
    read.up_to_date = True
    return [*ops, read]


def offset_at(position: int) -> str:
    return f"{1:016d}_{position:016d}"


@pytest.mark.parametrize(
    ("content", "column"),
    [("abc", ""), ("ab", "lost"), ("abca", "duplicated"), ("acb", "reordered"), ("axc", "lost")],
)
def test_result_row_classifies_violations(content: str, column: str) -> None:
    ops = make_history(*content)
    row = dict(zip(COLUMNS, RunResult("kind", 3, ops, [], check(ops), []).row(), strict=True))
    nonzero = {name for name in ("lost", "duplicated", "reordered") if row[name] != "0"}
    assert column in nonzero if column else not nonzero
