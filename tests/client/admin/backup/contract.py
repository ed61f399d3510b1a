"""The contract test that every backup repository must pass."""

import io

import pytest

from durable_streams_client.admin.backup.repository import Place


def check(place: Place) -> None:
    """Exercise put, open, list and delete on an empty repository."""
    assert place.names("files") == []
    for name, content in (("files/b", b"2"), ("files/a", b"1" * 100_000), ("backups/x.json", b"{}")):
        place.put(name, io.BytesIO(content))
    place.put("files/b", io.BytesIO(b"3"))
    assert place.names("files") == ["a", "b"]
    assert place.names("backups") == ["x.json"]
    for name, content in (("files/a", b"1" * 100_000), ("files/b", b"3")):
        with place.open(name) as file:
            assert file.read() == content
    place.delete("files/a")
    place.delete("files/a")
    assert place.names("files") == ["b"]
    with pytest.raises(FileNotFoundError):
        place.open("files/a")
