"""Atomic replacement of the file of the offset store."""

import errno
from pathlib import Path

import pytest

from durable_streams_client import FileOffsetStore
from durable_streams_common import fsync


async def test_failed_save_keeps_previous_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_fd: int) -> None:
        raise OSError(errno.ENOSPC, "disk full")

    store = FileOffsetStore(tmp_path / "offsets")
    await store.save("name", "old")
    files = set(tmp_path.iterdir())
    monkeypatch.setattr(fsync, "full_fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        await store.save("name", "new")
    assert (await store.load("name")) == "old"
    assert set(tmp_path.iterdir()) == files
