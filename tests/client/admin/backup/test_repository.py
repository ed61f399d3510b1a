"""Tests for the directory repository: permissions, atomic writes and resumed reads."""

import io
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client.admin.backup import repository
from durable_streams_client.admin.backup.repository import Content, Folder, place
from durable_streams_client.errors import PlaceError
from tests.client.admin.backup import contract


def test_a_folder(tmp_path: Path) -> None:
    contract.check(place(str(tmp_path / "new" / "folder"), {}))


def test_a_folder_is_for_its_user_alone(tmp_path: Path) -> None:
    """A backup contains all streams, so it is as private as the data directory."""
    Folder(tmp_path / "backups").put("files/1", io.BytesIO(b"x"))
    modes = [(tmp_path / "backups" / each).stat().st_mode & 0o777 for each in ("", "files", "files/1")]
    assert modes == [0o700, 0o700, 0o600]


def test_what_breaks_off_is_gone_on_with(tmp_path: Path) -> None:
    kept, content = Folder(tmp_path), bytes(range(256))
    kept.put("files/a", io.BytesIO(content))
    for failures, whole in ((3, True), (4, False)):
        left = [failures]

        def begin(at: int, left: list[int] = left) -> io.BytesIO:
            file = Broken(content)
            file.seek(at)
            file.breaks_at = at + 10 if left[0] else 1000
            left[0] -= 1
            return file

        def read_all(begin: Callable[[int], io.BytesIO] = begin) -> bytes:
            with Content(begin, lambda: repository._told(tmp_path)) as file:
                return b"".join(iter(lambda: file.read(10), b""))

        if whole:
            assert read_all() == content
        else:
            with pytest.raises(PlaceError, match="Input/output error"):
                read_all()


class Broken(io.BytesIO):
    breaks_at = 1

    def read(self, size: int | None = -1, /) -> bytes:
        if self.tell() >= self.breaks_at:
            raise OSError(5, "Input/output error")
        return super().read(1 if size is None or size < 0 else min(size, max(1, self.breaks_at - self.tell())))


def test_what_cannot_be_read_to_its_end_is_not_there(tmp_path: Path) -> None:
    kept = Folder(tmp_path)
    with pytest.raises(PlaceError, match="Input/output error"):
        kept.put("files/a", Broken(b"12"))
    assert [*(tmp_path / "files").iterdir()] == []


def test_what_is_no_place_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PlaceError, match="neither a directory nor s3://"):
        place("gs://bucket", {})
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(PlaceError, match=r"durable-streams-cluster\[s3\]"):
        place("s3://bucket", {})
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(PlaceError, match="Not a directory"):
        Folder(tmp_path / "file").put("files/a", io.BytesIO(b""))
