"""Tests for the backup manifest: encoding, validation and path safety."""

import json
from dataclasses import replace

import pytest

from durable_streams_client.admin.backup.manifest import (
    Manifest,
    ShardBackup,
    StoredFile,
    _compute_checksum,
    index_immutable_files,
    parse_manifest,
)

SST = StoredFile("db/000009.sst", 7, "0" * 64, "content-9")
CURRENT = StoredFile("db/CURRENT", 16, "1" * 64, "")
SHARD = ShardBackup("n1", "9", 2, 7, 3, "0.1.0", 6, (SST, CURRENT), next_stream_id=5, seal_id="")
BACKUP = Manifest("x-7", "2026-12-20T05:52:38Z", "c-1", (SHARD,))


def test_json_round_trip() -> None:
    assert parse_manifest(BACKUP.to_json()) == BACKUP
    assert BACKUP.size == 23


def test_backup_is_final_only_if_every_shard_is_sealed() -> None:
    sealed = replace(SHARD, seal_id="seal")
    assert replace(BACKUP, shards=(sealed, sealed)).is_final
    assert not replace(BACKUP, shards=(sealed, SHARD)).is_final


def test_indexes_only_immutable_files_of_same_instance() -> None:
    other = replace(SHARD, instance_id="8", files=(replace(SST, sha256="2" * 64),))
    assert index_immutable_files([replace(BACKUP, shards=(SHARD, other))], "9") == {
        ("db/000009.sst", 7, "content-9"): "0" * 64
    }


def with_file_fields(**changes: object) -> bytes:
    document = json.loads(BACKUP.to_json())
    document["shards"][0]["files"][0] |= changes
    del document["checksum"]
    document["checksum"] = _compute_checksum(document)
    return json.dumps(document).encode()


def test_rejects_manifest_of_newer_version() -> None:
    with pytest.raises(ValueError, match="unknown field 'more': use the version that created the backup"):
        parse_manifest(with_file_fields(more=1))


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"[]",
        b"{}",
        b"[" * 100_000,
        BACKUP.to_json().replace(b'"format": 2', b'"format": 3'),
        BACKUP.to_json().replace(b'"generation_floor": 3', b'"generation_floor": 2'),
        replace(BACKUP, shards=()).to_json(),
        with_file_fields(path="../identity"),
        with_file_fields(path="/etc/passwd"),
        with_file_fields(path=""),
        with_file_fields(sha256="../x"),
        with_file_fields(size=-1),
    ],
    ids=range(12),
)
def test_rejects_corrupt_manifest(text: bytes) -> None:
    with pytest.raises(ValueError, match=r".") as raised:
        parse_manifest(text)
    assert type(raised.value) is not UnicodeDecodeError
