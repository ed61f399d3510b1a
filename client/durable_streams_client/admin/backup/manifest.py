"""The backup manifest and its JSON encoding. The field names are the keys of the stored JSON."""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import PurePosixPath
from typing import Any

FORMAT_VERSION = 2


@dataclass(frozen=True, slots=True)
class StoredFile:
    """One file of a backed-up data directory."""

    path: str
    size: int
    sha256: str
    """The hexadecimal digest of the content, which is also its name in the repository."""
    content_id: str
    """An identifier of the content, like an ETag. Empty for a mutable file. See ``CheckpointFile`` in admin.proto."""


@dataclass(frozen=True, slots=True)
class ShardBackup:
    """The part of a backup that comes from one shard: the checkpoint of one of its members."""

    node: str
    """The node that was backed up."""
    instance_id: str
    """The instance ID of the node's data directory. A string, because JavaScript and jq would lose digits."""
    term: int
    index: int
    """The index of the last log entry that a restore keeps."""
    generation_floor: int
    """An upper bound on the shard's offset generations."""
    version: str
    feature_level: int
    files: tuple[StoredFile, ...]
    next_stream_id: int
    """The lowest stream ID that the shard could still allocate."""
    seal_id: str
    """The ID of the seal that the shard had when the checkpoint was taken. Empty if it was not sealed."""
    origin: str = ""
    """The ID of the first deployment in the chain of splits that led to this one. Empty if there was no split."""
    has_predecessor: bool = False
    """Whether the shard comes from a restore, a split or an unsafe recovery."""

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(file.size for file in self.files)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of one backup: its origin and its files."""

    id: str
    """The backup ID, ``TIME-SEQUENCE-RANDOM``. See :func:`parse_sequence`."""
    taken_at: str
    """The start time in RFC 3339 format. The backup contains every write acknowledged before it."""
    cluster: str
    """The cluster ID or, with several shards, the deployment ID."""
    shards: tuple[ShardBackup, ...]
    """All shards, in the order of their numbers."""
    format: int = FORMAT_VERSION

    @property
    def files(self) -> list[StoredFile]:
        """The files of all shards."""
        return [file for shard in self.shards for file in shard.files]

    @property
    def origin(self) -> str:
        """The ID that a deployment shares with those that were split from its final backups."""
        return self.shards[0].origin or self.cluster

    @property
    def is_final(self) -> bool:
        """Whether all shards were sealed, so that the deployment accepts no write after this backup."""
        return all(self.seal_ids)

    @property
    def seal_ids(self) -> list[str]:
        """The seal ID of each shard. Two final backups have the same writes if their seal IDs are equal."""
        return [shard.seal_id for shard in self.shards]

    @property
    def index(self) -> int:
        """The sum of the shards' log indexes."""
        return sum(shard.index for shard in self.shards)

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(file.size for file in self.files)

    def to_json(self) -> bytes:
        """Return the manifest in its stored form, which includes a checksum."""
        document = asdict(self)
        document["checksum"] = _compute_checksum(document)
        return json.dumps(document, indent=1).encode() + b"\n"


def parse_sequence(backup_id: str) -> int:
    """Return the sequence number in a backup ID, or 0 if it has none.

    A backup has a higher number than all that were in the repository when it started. Neither clocks nor log positions
    can order backups, because a disk rollback lowers the log position. The number is part of the ID so that it is known
    even if the manifest is corrupt.
    """
    match = re.match(r"[^-]*-([0-9]+)", backup_id)
    return int(match[1]) if match else 0


def _compute_checksum(document: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def parse_manifest(data: bytes) -> Manifest:
    """Parse and validate a stored manifest.

    Raises:
        ValueError: The manifest is corrupt or has an unsupported format version.
    """
    try:
        document = json.loads(data)
        if document["format"] != FORMAT_VERSION:
            raise ValueError(
                f"unsupported manifest format {document['format']!r}; this build reads format {FORMAT_VERSION}"
            )
        checksum = document.pop("checksum")
        if checksum != _compute_checksum(document):
            raise ValueError("checksum mismatch")
        shards = tuple(map(_parse_shard, document.pop("shards")))
        manifest = Manifest(**_check_fields(Manifest, document), shards=shards)
        if not shards:
            raise ValueError("invalid manifest: it lists no shard")
        for entry in manifest.files:
            _validate_file(entry)
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"invalid manifest: {error!r}") from None
    return manifest


def _parse_shard(document: dict[str, Any]) -> ShardBackup:
    files = tuple(StoredFile(**_check_fields(StoredFile, entry)) for entry in document.pop("files"))
    return ShardBackup(**_check_fields(ShardBackup, document), files=files)


def _check_fields(record_type: type, document: dict[str, Any]) -> dict[str, Any]:
    """Return ``document``, or raise ValueError if it has a field that ``record_type`` does not have."""
    known_names = [field.name for field in fields(record_type)]
    for name in document:
        if name not in known_names:
            raise ValueError(f"the manifest has the unknown field {name!r}: use the version that created the backup")
    return document


def _validate_file(file: StoredFile) -> None:
    """Raise ValueError if the entry is malformed or its path could escape the restore directory."""
    path = PurePosixPath(file.path)
    if path.is_absolute() or not path.parts or ".." in path.parts or "\0" in file.path:
        raise ValueError(f"invalid file path {file.path!r}")
    if not re.fullmatch("[0-9a-f]{64}", file.sha256) or not isinstance(file.size, int) or file.size < 0:
        raise ValueError(f"invalid checksum or size for {file.path}")


def index_immutable_files(backups: Iterable[Manifest], instance_id: str) -> Mapping[tuple[str, int, str], str]:
    """Return the SHA-256 of each immutable file in the backups of one data directory.

    The keys are ``(path, size, content ID)``.
    """
    return {
        (file.path, file.size, file.content_id): file.sha256
        for backup in backups
        for shard in backup.shards
        if shard.instance_id == instance_id
        for file in shard.files
        if file.content_id
    }
