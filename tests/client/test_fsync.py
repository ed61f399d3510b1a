"""Atomic replacement of the files of the offset and resume stores."""

import errno
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client import FileOffsetStore
from durable_streams_client.ai.httpx_transport import FileResumeStore
from durable_streams_common import fsync


@pytest.mark.parametrize("make_store", [FileResumeStore, lambda directory: FileOffsetStore(directory / "offsets")])
async def test_failed_save_keeps_previous_value(
    make_store: Callable[[Path], FileResumeStore | FileOffsetStore], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_fd: int) -> None:
        raise OSError(errno.ENOSPC, "disk full")

    store = make_store(tmp_path)
    await store.save("name", "old")
    files = set(tmp_path.iterdir())
    monkeypatch.setattr(fsync, "full_fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        await store.save("name", "new")
    assert (await store.load("name")) == "old"
    assert set(tmp_path.iterdir()) == files
