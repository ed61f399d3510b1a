"""The staging directory of a restore, and the removal of everything that an abandoned restore has written."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

import msgspec

from durable_streams_client.admin.backup.repository import Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.split import delete_split_records
from durable_streams_cluster.cold_tier.ownership import generate_prefix
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.data_dir import write_file_atomic

_KEY_FILE = "backup"
"""The file with the restore key. An interrupted restore is resumed only if its key matches."""
_ATTEMPT_FILE = "attempt"


class RestoreAttempt(msgspec.Struct, frozen=True):
    """The names under which the restore of one shard writes outside its directory. They are stored before any write."""

    id: str
    """Sixteen random hexadecimal digits."""
    url: str
    """The URL of the bucket, or an empty string."""
    prefix: str
    """The shard's new prefix."""
    markers: tuple[str, ...] = ()
    """The paths of the markers under the old prefixes."""


def read_restore_key(staging_dir: Path) -> str:
    """Return the restore key, or an empty string if there is no restore to resume."""
    try:
        return (staging_dir / _KEY_FILE).read_text()
    except FileNotFoundError:
        return ""


def read_attempt(staging_dir: Path) -> RestoreAttempt:
    """Return the attempt of a staging directory."""
    return msgspec.json.decode((staging_dir / _ATTEMPT_FILE).read_bytes(), type=RestoreAttempt)


def write_attempt(staging_dir: Path, attempt: RestoreAttempt) -> None:
    """Store the attempt of a staging directory durably."""
    write_file_atomic(staging_dir / _ATTEMPT_FILE, msgspec.json.encode(attempt))


def create_staging(staging_dir: Path, restore_key: str, url: str, randrange: Callable[[int], int]) -> None:
    """Create a staging directory for a new attempt."""
    staging_dir.mkdir()
    rng = Random(randrange(2**128))  # noqa: S311 (the names must be unique, but are not secret)
    write_attempt(staging_dir, RestoreAttempt(f"{rng.getrandbits(64):016x}", url, generate_prefix(rng)))
    write_file_atomic(staging_dir / _KEY_FILE, restore_key.encode())


@dataclass(frozen=True)
class StagingCleaner:
    """The remover of restores that will not be resumed."""

    repository: Repository
    open_bucket: Callable[[str], Bucket]
    on_warning: Callable[[str], None]

    def discard(self, staging_dir: Path) -> None:
        """Delete a staging directory, if it exists, and what its attempt has added to the bucket and the repository."""
        if not staging_dir.exists():
            return
        # Remove the key first, so that an interrupted deletion does not leave files that look resumable.
        (staging_dir / _KEY_FILE).unlink(missing_ok=True)
        if (staging_dir / _ATTEMPT_FILE).exists():
            self._undo(read_attempt(staging_dir))
        shutil.rmtree(staging_dir)

    def _undo(self, attempt: RestoreAttempt) -> None:
        """Delete the attempt's remote files. A failure only causes a warning, because it must not block a restore."""
        try:
            delete_split_records(self.repository, attempt.id)
        except RepositoryError as error:
            self.on_warning(f"cannot check the repository for the records of an abandoned split: {error}")
        if not attempt.url:
            return
        try:
            asyncio.run(_delete_objects(self.open_bucket(attempt.url), attempt))
        except (ConfigError, Unavailable) as error:
            self.on_warning(f"delete {attempt.url}/{attempt.prefix} yourself; an abandoned restore used it: {error}")


async def _delete_objects(bucket: Bucket, attempt: RestoreAttempt) -> None:
    for path in (*attempt.markers, *await bucket.list_paths(attempt.prefix)):
        await bucket.delete(path)
