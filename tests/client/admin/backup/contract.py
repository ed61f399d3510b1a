"""The contract test that every backup repository must pass."""

import io

import pytest

from durable_streams_client.admin.backup.repository import Repository


def check_repository(repository: Repository) -> None:
    """Exercise put, open, list and delete on an empty repository."""
    assert repository.list_names("files") == []
    for name, content in (("files/b", b"2"), ("files/a", b"1" * 100_000), ("backups/x.json", b"{}")):
        repository.put(name, io.BytesIO(content))
    repository.put("files/b", io.BytesIO(b"3"))
    assert repository.list_names("files") == ["a", "b"]
    assert repository.list_names("backups") == ["x.json"]
    for name, content in (("files/a", b"1" * 100_000), ("files/b", b"3")):
        with repository.open(name) as file:
            assert file.read() == content
    repository.delete("files/a")
    repository.delete("files/a")
    assert repository.list_names("files") == ["b"]
    with pytest.raises(FileNotFoundError):
        repository.open("files/a")
