"""Tests for the backup manifest: encoding, validation and path safety."""

import json
from dataclasses import replace

import pytest

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile, known, parse

SST = StoredFile("db/000009.sst", 7, "0" * 64, "mark")
CURRENT = StoredFile("db/CURRENT", 16, "1" * 64, "")
BACKUP = Manifest("x-7", "2026-12-20T05:52:38Z", "c-1", "n1", "9", 2, 7, "0.1.0", 6, (SST, CURRENT))


def test_it_comes_back() -> None:
    assert parse(BACKUP.to_json()) == BACKUP
    assert BACKUP.size == 23


def test_only_what_never_changes_is_known_and_only_of_the_same_directory() -> None:
    other = replace(BACKUP, incarnation="8", files=(replace(SST, sha256="2" * 64),))
    assert known([BACKUP, other], "9") == {("db/000009.sst", 7, "mark"): "0" * 64}


def damaged(**changes: object) -> bytes:
    document = json.loads(BACKUP.to_json())
    document["files"][0] |= changes
    return json.dumps(document).encode()


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"[]",
        b"{}",
        b"[" * 100_000,
        BACKUP.to_json().replace(b'"format": 1', b'"format": 2'),
        damaged(path="../identity"),
        damaged(path="/etc/passwd"),
        damaged(path=""),
        damaged(sha256="../x"),
        damaged(size=-1),
        damaged(more=1),
    ],
    ids=range(11),
)
def test_what_is_damaged_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match=r".") as raised:
        parse(text)
    assert type(raised.value) is not UnicodeDecodeError
