"""Fake checkpoints, and shortcuts for backing them up."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Repository
from durable_streams_client.errors import AdminError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

NOW = datetime(2026, 12, 20, tzinfo=UTC)
CHUNK_SIZE = 3


class FakeCheckpoint:
    """A checkpoint of the given files. ``_`` in a name stands for ``.``, and ``.sst`` files are immutable."""

    def __init__(self, instance_id: int = 1, index: int = 1, cluster: str = "c", **files: bytes) -> None:
        self.contents = [*files.values()]
        self.requested: list[str] = []
        self.chunks_until_failure = 1 << 30
        entries = [
            CheckpointFile(path=name.replace("_", "."), size=len(text), content_id="m" if name.endswith("sst") else "")
            for name, text in files.items()
        ]
        self.manifest = CheckpointManifest(
            cluster=cluster, node="n1", instance_id=instance_id, index=index, files=entries
        )

    async def read_files(self, file_indexes: Sequence[int]) -> AsyncIterator[bytes]:
        self.requested = [self.manifest.files[file_index].path for file_index in file_indexes]
        for file_index in file_indexes:
            for start in range(0, len(self.contents[file_index]), CHUNK_SIZE):
                self.chunks_until_failure -= 1
                if self.chunks_until_failure < 0:
                    raise AdminError("the node aborted the backup")
                yield self.contents[file_index][start : start + CHUNK_SIZE]


def back_up_shards(
    checkpoints: Sequence[FakeCheckpoint],
    repository: Repository,
    delay_s: int = 0,
    on_progress: operations.ProgressCallback = lambda *_: None,
    *,
    verify: bool = True,
) -> Manifest:
    """Create a backup that starts ``delay_s`` seconds after ``NOW``."""

    def open_checkpoints() -> contextlib.nullcontext[tuple[str, Sequence[FakeCheckpoint]]]:
        return contextlib.nullcontext((checkpoints[0].manifest.cluster, checkpoints))

    started_at = NOW + timedelta(seconds=delay_s)
    return asyncio.run(operations.create_backup(open_checkpoints, repository, started_at, on_progress, verify=verify))


def back_up(checkpoint: FakeCheckpoint, repository: Repository, delay_s: int = 0) -> Manifest:
    return back_up_shards([checkpoint], repository, delay_s)


def verify(repository: Repository) -> list[str]:
    """Return the problems of all backups."""
    backups = operations.list_backups(repository).backups
    return asyncio.run(operations.verify_backups(backups, repository, lambda *_: None))
