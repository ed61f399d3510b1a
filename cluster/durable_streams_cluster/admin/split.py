"""The creation of a new shard's store from the checkpoint of its parent (docs/design/cross-shard.md#splitting-shards).

Clients cannot tell two successors of a deployment apart. The repository therefore has a *split record* for each new
shard, which is an empty file named ``splits/DEPLOYMENT_BACKUP_COUNT_SHARD_ATTEMPT``. The next backup of the unsealed
deployment deletes its records.
"""

import io
import shutil
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.operations import SPLITS
from durable_streams_client.admin.backup.repository import Repository
from durable_streams_cluster.admin.offline import open_store, write_blocking
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.data_dir import write_file_atomic
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, KvView, WriteBatch
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.split import split_store
from durable_streams_proto.slots import SlotMap

BATCH_BYTES = MIB


def check_not_split(repository: Repository, backup: Manifest, shard_count: int, attempts: Mapping[int, str]) -> None:
    """Raise ConfigError if another split of the deployment has one of the shards, or another backup or shard count.

    ``attempts`` has the attempt ID of each shard that the caller creates.
    """
    for name in repository.list_names(SPLITS):
        if not name.startswith(f"{backup.cluster}_"):
            continue
        _, backup_id, count, shard, attempt = name.split("_")
        if backup_id != backup.id or int(count) != shard_count or attempts.get(int(shard), attempt) != attempt:
            raise ConfigError(
                f"this deployment has already been split (shard {shard} of {count}) from the final backup {backup_id}, "
                "and clients could not tell two results apart. Next step: use the first result. If you have discarded "
                "it, run admin read-only off --unseal on the old deployment, and split a new backup from admin backup "
                "create --final. For a separate deployment, restore without --split-into"
            )


def record_split(repository: Repository, backup: Manifest, shard_count: int, attempts: Mapping[int, str]) -> None:
    """Write the split records, and then check for others. Of two concurrent splits, at least one is thus refused."""
    for shard, attempt in attempts.items():
        repository.put(f"{SPLITS}/{backup.cluster}_{backup.id}_{shard_count}_{shard}_{attempt}", io.BytesIO(b""))
    check_not_split(repository, backup, shard_count, attempts)


def delete_split_records(repository: Repository, attempt: str) -> None:
    """Delete the records of an attempt whose result was never moved into place."""
    for name in repository.list_names(SPLITS):
        if name.endswith(f"_{attempt}"):
            repository.delete(f"{SPLITS}/{name}")


def split_checkpoint(
    source: Path,
    target: Path,
    slots: SlotMap,
    shard: int,
    next_stream_id: int,
    on_progress: Callable[[int], None],
) -> None:
    """Create the checkpoint of a new shard in ``target``. It replaces any store that an earlier attempt left there.

    Raises:
        StorageError: The checkpoint in ``source`` is corrupt, or the new store cannot be written.
        OSError: A file cannot be read or written.
    """
    (target / "synced-batch").unlink(missing_ok=True)
    if (target / "db").exists():
        shutil.rmtree(target / "db")
    for name in ("format", "identity"):
        write_file_atomic(target / name, (source / name).read_bytes())
    with closing(ReadOnlyStore.open(source)) as parent, closing(open_store(target)) as child:
        copy_shard(parent, child, slots, shard, next_stream_id, on_progress)


def copy_shard(
    source: KvView,
    target: Kv,
    slots: SlotMap,
    shard: int,
    next_stream_id: int,
    on_progress: Callable[[int], None],
) -> None:
    """Write the state of a new shard to an empty store. ``on_progress`` receives the size of each batch in bytes."""
    batch = WriteBatch()
    for key, value in split_store(source, slots, shard, next_stream_id):
        batch.put(ColumnFamily.DATA, key, value)
        if batch.size >= BATCH_BYTES:
            write_blocking(target, batch)
            on_progress(batch.size)
            batch = WriteBatch()
    write_blocking(target, batch)
    on_progress(batch.size)
