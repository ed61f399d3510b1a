"""Tests for the directory repository: permissions, atomic writes and resumed reads."""

import io
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client.admin.backup import repository
from durable_streams_client.admin.backup.repository import FileRepository, ObjectReader, open_repository
from durable_streams_client.errors import RepositoryError
from tests.client.admin.backup import contract


def test_file_repository_contract(tmp_path: Path) -> None:
    contract.check_repository(open_repository(str(tmp_path / "new" / "folder"), {}))


def test_files_are_private_to_owner(tmp_path: Path) -> None:
    """A backup contains all streams, so it is as private as the data directory."""
    FileRepository(tmp_path / "backups").put("files/1", io.BytesIO(b"x"))
    modes = [(tmp_path / "backups" / name).stat().st_mode & 0o777 for name in ("", "files", "files/1")]
    assert modes == [0o700, 0o700, 0o600]


def test_git_ignores_only_a_repository_directory_that_it_created(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "new"):
        FileRepository(path).put("files/a", io.BytesIO(b"a"))
    assert (tmp_path / "new" / ".gitignore").read_text().splitlines()[-1] == "*"
    assert not (tmp_path / ".gitignore").exists()


def test_failed_read_is_resumed_up_to_three_times(tmp_path: Path) -> None:
    backups = FileRepository(tmp_path)
    content = bytes(range(256))
    backups.put("files/a", io.BytesIO(content))
    for failures, succeeds in ((3, True), (4, False)):
        failures_left = [failures]

        def open_at(position: int, failures_left: list[int] = failures_left) -> io.BytesIO:
            file = FailingFile(content)
            file.seek(position)
            file.fails_at = position + 10 if failures_left[0] else 1000
            failures_left[0] -= 1
            return file

        def read_all(open_at: Callable[[int], io.BytesIO] = open_at) -> bytes:
            with ObjectReader(open_at, lambda: repository._translate_os_errors(tmp_path)) as file:
                return b"".join(iter(lambda: file.read(10), b""))

        if succeeds:
            assert read_all() == content
        else:
            with pytest.raises(RepositoryError, match="Input/output error"):
                read_all()


class FailingFile(io.BytesIO):
    fails_at = 1

    def read(self, size: int | None = -1, /) -> bytes:
        if self.tell() >= self.fails_at:
            raise OSError(5, "Input/output error")
        return super().read(1 if size is None or size < 0 else min(size, max(1, self.fails_at - self.tell())))


def test_failed_put_leaves_no_file(tmp_path: Path) -> None:
    backups = FileRepository(tmp_path)
    with pytest.raises(RepositoryError, match="Input/output error"):
        backups.put("files/a", FailingFile(b"12"))
    assert [*(tmp_path / "files").iterdir()] == []


@pytest.mark.parametrize("location", ["s3:/bucket/prefix", "s3:bucket", "s3//bucket", "S3:/bucket", "s3;//bucket"])
def test_mistyped_url_is_not_a_directory(location: str) -> None:
    with pytest.raises(RepositoryError, match="neither a directory nor s3://"):
        open_repository(location, {})


@pytest.mark.parametrize("location", ["s3", "s3/backups", "s3-backups", "./s3:backups"])
def test_directory_name_can_start_with_s3(location: str) -> None:
    assert isinstance(open_repository(location, {}), FileRepository)


def test_rejects_unusable_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RepositoryError, match="neither a directory nor s3://"):
        open_repository("gs://bucket", {})
    monkeypatch.setitem(sys.modules, "boto3.s3.transfer", None)
    with pytest.raises(RepositoryError, match=r"durable-streams-cluster\[s3\]"):
        open_repository("s3://bucket", {})
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(RepositoryError, match="Not a directory"):
        FileRepository(tmp_path / "file").put("files/a", io.BytesIO(b""))
