import logging

import pytest

from durable_streams_client.postgres import SyncStatus
from durable_streams_client.postgres import status as status_module
from durable_streams_client.postgres.status import MAX_READY_LAG_S, Phase

NOW_S = 1_000.0


@pytest.fixture(autouse=True)
def fixed_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_module, "get_unix_time_s", lambda: NOW_S)


@pytest.mark.parametrize(
    ("phase", "is_ready"),
    [("connecting", False), ("standby", True), ("snapshot", True), ("streaming", True), ("stopped", False)],
)
def test_is_ready_only_while_running(phase: Phase, is_ready: bool) -> None:
    assert SyncStatus(phase).is_ready == is_ready


@pytest.mark.parametrize(
    ("age_s", "lag_s", "is_ready"),
    [(-5, 0, True), (MAX_READY_LAG_S, MAX_READY_LAG_S, True), (MAX_READY_LAG_S + 1, MAX_READY_LAG_S + 1, False)],
)
def test_is_not_ready_while_lagging(age_s: float, lag_s: float, is_ready: bool) -> None:
    status = SyncStatus("streaming", behind_since_s=NOW_S - age_s)
    assert (status.lag_s, status.is_ready) == (lag_s, is_ready)


@pytest.mark.parametrize(("acknowledged_lsn", "lag_bytes"), [(0, 0), (70, 30), (120, 0)])
def test_lag_in_bytes_needs_an_acknowledged_position(acknowledged_lsn: int, lag_bytes: int) -> None:
    assert SyncStatus(acknowledged_lsn=acknowledged_lsn, server_lsn=100).lag_bytes == lag_bytes


def test_is_not_ready_until_every_problem_is_resolved() -> None:
    status = SyncStatus("streaming")
    status.report("table a", "it is missing")
    status.report("stream b", "it is closed")
    status.report("table a", None)
    assert (status.problems, status.is_ready) == ({"stream b": "it is closed"}, False)
    status.report("stream b", None)
    assert status.is_ready


def test_logs_problem_only_when_it_changes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    status = SyncStatus()
    for problem in (None, "first", "first", "second", None, None):
        status.report("table a", problem)
    assert caplog.messages == ["sync problem", "sync problem", "sync problem resolved"]


def test_skipped_row_is_named_but_does_not_affect_readiness(caplog: pytest.LogCaptureFixture) -> None:
    status = SyncStatus("streaming")
    status.report_skipped_row("todos", "7", "it is too large")
    assert vars(caplog.records[0])["fields"] == {"type": "todos", "key": "7", "reason": "it is too large"}
    assert (status.skipped_rows, status.is_ready) == (1, True)
