"""``durable-streams admin restore`` and ``admin verify``: offline operations on data directories."""

import argparse
import asyncio
import contextlib
import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import SystemRandom

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest, parse_sequence
from durable_streams_client.admin.backup.repository import Repository, shares_settings
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli import argtypes, path_types
from durable_streams_client.cli.admin_output import has_seals
from durable_streams_client.cli.common import add_connection_options, add_output_option, resolve_connection
from durable_streams_client.cli.output import ProgressBar
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_cluster.admin.checkpoint import OBJECTS_DIR
from durable_streams_cluster.admin.objects import LostObject, TargetBucket
from durable_streams_cluster.admin.offline import inspect_data_dir, is_object_intact
from durable_streams_cluster.admin.restore import LostObjectsError, Split, has_objects, restore
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, report, reports_config_errors
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, StorageError, Unavailable
from durable_streams_cluster.config.node import parse_bucket, parse_node
from durable_streams_cluster.server.environment import open_bucket
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.telemetry import logs
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_common.home import expand_home
from durable_streams_proto.slots import MAX_SHARDS
from durable_streams_proto.topology import deployment_of
from durable_streams_proto.v1.admin_pb2 import StatusResponse
from durable_streams_proto.v1.streams_pb2 import TopologyResponse

_RESTORE = """\
Restore a backup into an empty directory. The result is the only member of a new cluster with a new ID: start it, and
let other nodes join with empty directories.

It restores all shards into the layout of serve --shards N, or one shard with --shard. All shards of a deployment must
be restored from the same backup.

If the cluster kept old data in a bucket, the backup contains it. The restore uploads only the objects that --bucket
does not have intact. The new cluster reads the others in place, and copies them in the background. If the old cluster
still uses that bucket, it also copies its objects to a new prefix, so give a test restore another bucket.
The command needs the same AWS settings as the new nodes. The restored node does not start if it finds no objects.

--split-into adds shards. If the backup was taken with --final, the result continues the old deployment: running clients
accept it, it reads the bucket in place, and it is read-only until you run admin read-only off. The command asks the old
deployment at --target whether it is still sealed. A sealed deployment can be split only once.
"""
_RESTORE_EPILOG = """\
REPOSITORY is a directory or s3://BUCKET/PREFIX: see durable-streams admin backup --help. Reads at offsets written after
the backup get 410, and those offsets are never reused. If the command is interrupted, run it again to resume.

examples:
  durable-streams admin restore /mnt/backups ./data
  durable-streams admin restore s3://backups/streams /var/lib/durable-streams --backup 20261220T055238Z-1234
  durable-streams admin restore /mnt/backups /data --shards 4 --shard 2 --backup 20261220T055238Z-1234
  durable-streams admin restore /mnt/backups ./data-4 --split-into 4
  durable-streams serve --data-dir ./data

exit codes: 0 success, 1 rejected or corrupt, 2 usage error, or a directory that is not empty or is in use
"""
_WEBHOOK_ADVICE = (
    "If the old cluster is still running, set DURABLE_STREAMS_WEBHOOKS_ALLOW=none, or both will call the same webhooks."
)
_SWITCH_ADVICE = (
    "The new deployment starts read-only. Stop all nodes of the old one, and keep their data as the way back.\n"
    "Once every shard has all its voters, run: durable-streams admin read-only off"
)
_VERIFY = """\
Read every log entry and append in the data directories of stopped nodes, and report their state and any corruption.
With --bucket, also download and check every object that they refer to. Nothing is changed.
"""
_VERIFY_EPILOG = """\
examples:
  durable-streams admin verify /var/lib/durable-streams

exit codes: 0 intact, 1 corrupt or unreadable, 2 usage error, or a directory that is not a data directory or is in use
"""


def configure(parser: CommandParser) -> None:
    """Define ``admin restore``."""
    parser.define(reports_config_errors(partial(_run, _restore)), _RESTORE, _RESTORE_EPILOG)
    parser.add_argument("repository", metavar="REPOSITORY", help="the backup repository")
    parser.add_argument("directory", metavar="DIR", type=path_types.local_path, help="an empty or new directory")
    parser.add_argument("--backup", metavar="BACKUP", help="backup ID (default: the newest)")
    parser.add_argument("--node", metavar="NAME", type=parse_node, help="the node's name (default: as in the backup)")
    parser.add_argument("--shards", metavar="N", type=int, help="fail unless the backup has N shards")
    parser.add_argument("--split-into", metavar="N", type=int, help="create N shards, a multiple of the backup's count")
    parser.add_argument("--shard", metavar="K", type=int, help="restore only shard K, into DIR itself (default: all)")
    _add_bucket_option(parser, "the bucket of the new cluster")
    parser.add_argument(
        "--trust-bucket", action="store_true", help="do not download and check the objects that the bucket lists"
    )
    parser.add_argument(
        "--without-objects",
        metavar="NAME",
        nargs="+",
        action="extend",
        help="continue if these objects have no intact copy, and list the affected streams",
    )
    add_output_option(parser)
    add_connection_options(parser, grpc_only=True, timeout_s=10)


def configure_verify(parser: CommandParser) -> None:
    """Define ``admin verify``."""
    parser.define(reports_config_errors(partial(_run, _verify)), _VERIFY, _VERIFY_EPILOG)
    parser.add_argument(
        "directories", metavar="DIR", type=path_types.local_path, nargs="+", help="the data directory of a stopped node"
    )
    _add_bucket_option(parser, "the bucket of the cluster")


def _add_bucket_option(parser: CommandParser, role: str) -> None:
    parser.add_argument(
        "--bucket",
        metavar="URL",
        type=argtypes.from_parser(lambda text: expand_home(parse_bucket(text))),
        help=f"{role} (default: DURABLE_STREAMS_BUCKET)",
    )


def _run(
    action: Callable[[argparse.Namespace], int], parser: CommandParser, argv: list[str], environ: Mapping[str, str]
) -> int:
    parser.set_defaults(bucket=environ.get("DURABLE_STREAMS_BUCKET") or None)
    options = parser.parse_args(argv)
    if getattr(options, "split_into", None):
        resolve_connection(parser, options, environ)
    try:
        return action(options)
    except DataDirLocked as error:
        raise ConfigError(f"{error}. Next step: stop that node") from error
    except LostObjectsError as error:
        _print_lost_objects(error.lost)
        return report(str(error), EXIT_FAULT)
    except (RepositoryError, StorageError, Unavailable, ValueError) as error:
        return report(str(error), EXIT_FAULT)
    except KeyboardInterrupt:
        report("interrupted. Next step: run the command again", EXIT_FAULT)
        raise


def _restore(options: argparse.Namespace) -> int:
    repository = operations.open_existing_repository(options.repository, os.environ)
    with ProgressBar(sys.stderr.isatty()) as bar, operations.restore_marker(repository, datetime.now(UTC)):
        backup = _select_backup(repository, options.backup)
        if options.shards not in (None, len(backup.shards)):
            raise ConfigError(
                f"backup {backup.id} was taken with --shards {len(backup.shards)}, not {options.shards}. Next step: "
                f"use --shards {len(backup.shards)}, or choose another --backup. To add shards, use --split-into"
            )
        split = _plan_split(repository, backup, options, bar) if options.split_into is not None else None
        if split is None and backup.is_final:
            _warn("without --split-into, the result is a separate deployment, and running clients refuse it")
        url = options.bucket if has_objects(backup) else None
        result = restore(
            repository,
            backup,
            Path(options.directory),
            options.node,
            SystemRandom().randrange,
            bar.advance,
            options.shard,
            _open_target(url, backup, options) if url else None,
            split=split,
            on_warning=_warn,
        )
    identity = result.identities[0]
    if result.lost:
        _print_lost_objects(result.lost)
        _warn("reads of the lost data get 424, and backups can fail, until you delete these streams")
    shard_count = options.split_into or len(backup.shards)
    is_final = split is not None and backup.is_final
    if options.output == "json":
        document = {
            "backup": backup.id,
            "directory": options.directory,
            "node": identity.node,
            "cluster": identity.cluster,
            "shards": shard_count,
            "read_only": is_final,
            "lost_objects": [entry._asdict() for entry in result.lost],
        }
        sys.stdout.write(json.dumps(document, indent=2) + "\n")
        return EXIT_OK
    steps = _describe_start(backup, identity, shard_count, options.shard)
    if url:
        steps += (
            f"\nIts old data is in the bucket. Start every node with --bucket {url}.\n"
            "Keep the old cluster's objects in that bucket until admin status shows no inherited objects."
        )
    sys.stdout.write(
        f"Restored backup {backup.id} of cluster {backup.cluster}, taken at {backup.taken_at}, to "
        f"{options.directory}.\n{steps}\n"
        "Then start other nodes on new directories, with --join and its peer address.\n"
        f"{_SWITCH_ADVICE if is_final else _WEBHOOK_ADVICE}\n"
    )
    return EXIT_OK


def _open_target(url: str, backup: Manifest, options: argparse.Namespace) -> TargetBucket:
    names = {name.rpartition("/")[2] for name in options.without_objects or ()}
    if unknown := names - {file.path.removeprefix(OBJECTS_DIR) for file in backup.files}:
        raise ConfigError(
            f"backup {backup.id} has no object {min(unknown)}. Next step: omit --without-objects, so that the restore "
            "names the lost objects"
        )
    return TargetBucket(
        url,
        open_bucket(url, Metrics()),
        verifies_content=not options.trust_bucket,
        dispensable=names,
        shares_repository_settings=shares_settings(options.repository, url, os.environ),
    )


def _print_lost_objects(lost: Sequence[LostObject]) -> None:
    for entry in lost:
        sys.stderr.write(f"Object {entry.name} is lost. These streams, and any forks on other shards, lose data:\n")
        sys.stderr.write("".join(f"  {logs.escape(path)}\n" for path in entry.streams))


def _describe_start(backup: Manifest, identity: StoredIdentity, shard_count: int, shard: int | None) -> str:
    node = identity.node
    cluster = identity.cluster
    if shard_count == 1:
        return f"It now belongs to cluster {cluster}, with {node} as its only member. Start it with --node {node}."
    if shard is None:
        return f"Each shard has {node} as its only member. Start it with --node {node} --shards {shard_count}."
    return (
        f"It holds shard {shard}, with {node} as its only member. Restore the other shards with --backup "
        f"{backup.id}.\nStart it with --node {node} --shards {shard_count} --shard {shard}"
        f"{' and --directory' if shard else ''}."
    )


def _plan_split(repository: Repository, backup: Manifest, options: argparse.Namespace, bar: ProgressBar) -> Split:
    """Validate ``--split-into``, and warn if the result cannot replace the deployment that was backed up."""
    old_count = len(backup.shards)
    shard_count = options.split_into
    if shard_count % old_count or not old_count < shard_count <= MAX_SHARDS:
        raise ConfigError(
            f"--split-into is {shard_count}, but must be a larger multiple of the backup's shard count, which is "
            f"{old_count}, and at most {MAX_SHARDS}. To keep the shard count, omit --split-into"
        )
    if backup.is_final:
        _check_current(repository, backup, options)
    else:
        _warn(
            f"backup {backup.id} is not final. The result lacks all later writes, and running clients refuse it. To "
            "replace a running deployment, use admin backup create --final"
        )
    copied_bytes: Counter[int] = Counter()

    def on_copy(shard: int, count: int) -> None:
        if shard not in copied_bytes:
            bar.clear()
            sys.stderr.write(f"Creating shard {shard} of {shard_count}.\n")
        copied_bytes[shard] += count
        bar.show(None, f"{copied_bytes[shard] / 1e6:.1f} MB copied")

    return Split(shard_count, on_copy)


def _check_current(repository: Repository, backup: Manifest, options: argparse.Namespace) -> None:
    """Raise ConfigError if writes may have followed a final backup. Running clients would not notice their loss."""
    advice = "Next step: split a new final backup of the current deployment, or restore without --split-into"
    if newer := operations.find_superseding(backup, operations.list_backups(repository).backups):
        raise ConfigError(f"the final backup {backup.id} is outdated, because {newer.id} has newer data. {advice}")
    admin = Admin(options.target, options.timeout, options.token, options.tls)
    status = StatusResponse()
    topology = TopologyResponse()
    with contextlib.suppress(AdminError):
        status = asyncio.run(admin.status())
        topology = asyncio.run(admin.topology())
    if topology.origin == backup.origin and deployment_of(topology) not in ("", backup.cluster):
        raise ConfigError(
            f"the final backup {backup.id} is outdated, because --target reaches {deployment_of(topology)}, which a "
            f"split of the same deployment has created. {advice}"
        )
    if status.cluster != backup.cluster:
        _warn("--target does not reach the old deployment. Make sure that it has not been unsealed since this backup")
    elif not has_seals(status, backup.seal_ids):
        raise ConfigError(f"the final backup {backup.id} is outdated, because its deployment was unsealed. {advice}")


def _warn(message: str) -> None:
    sys.stderr.write(f"durable-streams: warning: {message}\n")


def _select_backup(repository: Repository, backup_id: str | None) -> Manifest:
    """Return the named backup, or else the newest. Raise RepositoryError if that is unreadable or may be unwanted."""
    if backup_id is not None:
        return operations.read_manifest(repository, backup_id)
    backups, corrupt = operations.list_backups(repository)
    for problem in corrupt.values():
        _warn(logs.escape(problem))
    hidden_ids = operations.find_hidden_ids(repository)
    if not backups and hidden_ids:
        raise RepositoryError(operations.describe_hidden(hidden_ids))
    if not backups:
        raise RepositoryError("no backups found. Next step: check the repository with admin backup list")
    newest = backups[-1]
    if newer_ids := [hidden_id for hidden_id in hidden_ids if parse_sequence(hidden_id) >= parse_sequence(newest.id)]:
        raise RepositoryError(
            f"{operations.describe_hidden(newer_ids)}. To restore an older backup and lose the writes since "
            f"{newest.taken_at}, pass --backup {newest.id}"
        )
    if any(parse_sequence(corrupt_id) >= parse_sequence(newest.id) for corrupt_id in corrupt):
        raise RepositoryError(
            "the manifest of the newest backup is corrupt. Next step: to restore an older backup and lose the writes "
            f"since {newest.taken_at}, pass --backup {newest.id}"
        )
    newest_by_cluster = {backup.cluster: backup for backup in backups}
    if len(newest_by_cluster) > 1:
        choices = "; ".join(
            f"--backup {backup.id} (cluster {backup.cluster}, {backup.size} bytes)"
            for backup in operations.sort_by_age(newest_by_cluster.values())
        )
        if not _is_successor(newest, backups):
            raise RepositoryError(
                f"the repository has backups of several clusters. Next step: choose one. The newest are: {choices}"
            )
        _warn(f"the repository has backups of several clusters; restoring the last of these: {choices}")
    return newest


def _is_successor(newest: Manifest, backups: Sequence[Manifest]) -> bool:
    """Return whether the cluster of the newest backup appears to have replaced all others in the repository.

    It must come from a restore, a split or a recovery. After a total loss, an empty cluster may have bootstrapped
    itself and been backed up. No other cluster may have been backed up since it began.
    """
    if not any(shard.has_predecessor for shard in newest.shards):
        return False
    clusters = [backup.cluster for backup in backups]
    return set(clusters[clusters.index(newest.cluster) :]) == {newest.cluster}


def _verify(options: argparse.Namespace) -> int:
    code = EXIT_OK
    for directory in options.directories:
        info = inspect_data_dir(Path(directory))
        damaged = asyncio.run(_find_damaged(options.bucket, info.objects)) if options.bucket and info.objects else []
        if info.corruption or damaged:
            code = EXIT_FAULT
            summary = f"corrupt: {info.corruption or 'objects are missing or damaged: ' + ', '.join(damaged)}"
        elif info.summary is None:
            summary = f"intact; {info.node} has stored nothing yet"
        else:
            summary = f"intact; {info.node} of cluster {info.cluster}, last index {info.summary.last.index}"
            if info.objects:
                result = "are intact" if options.bucket else "were not checked; pass --bucket to check them"
                summary += f"; {len(info.objects)} objects in the bucket {result}"
        sys.stdout.write(f"{logs.escape(f'{directory}: {summary}')}\n")
    return code


async def _find_damaged(url: str, rows: Sequence[ObjectRow]) -> list[str]:
    """Return the paths of the objects that are missing from the bucket or do not match their checksums."""
    bucket = open_bucket(url, Metrics())
    total = sum(row.size for row in rows)
    damaged = []
    with ProgressBar(sys.stderr.isatty()) as bar:
        for row in rows:
            if not await is_object_intact(bucket, row):
                damaged.append(row.path)
            bar.advance(row.size, total)
    return damaged
