"""Tests for the markers of running operations."""

import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

import pytest

from durable_streams_client.admin.backup import markers
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.errors import RepositoryError


def test_long_operation_renews_its_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the marker of a long backup was considered abandoned, and its files were pruned."""
    written = threading.Semaphore(0)

    class SignalingRepository(FileRepository):
        def put(self, name: str, content: IO[bytes]) -> None:
            super().put(name, content)
            written.release()

    monkeypatch.setattr(markers, "RENEWAL_INTERVAL_S", 0.01)
    repository = SignalingRepository(tmp_path)
    with markers.hold_marker(repository, markers.BACKUP, datetime.now(UTC) - timedelta(days=3)):
        for _ in range(2):
            assert written.acquire(timeout=60)
        assert markers.find_running(markers.list_markers(repository, datetime.now(UTC)), markers.BACKUP)
    assert repository.list_names("running") == []


def test_logs_failed_renewal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    failed = threading.Event()

    def fail(*_: object) -> None:
        failed.set()
        raise RepositoryError("access denied")

    monkeypatch.setattr(markers, "RENEWAL_INTERVAL_S", 0.01)
    repository = FileRepository(tmp_path)
    with markers.hold_marker(repository, markers.BACKUP, datetime.now(UTC)):
        monkeypatch.setattr(repository, "put", fail)
        assert failed.wait(60)
    assert "protects this backup from other commands: access denied" in caplog.text
