"""``durable-streams admin repair-bucket``: the replacement of lost objects with their copies in a repository."""

import argparse
import asyncio
import os
import sys
from collections.abc import Collection, Iterator, Mapping

from durable_streams_client.admin.backup.operations import FILES, CheckpointSource, open_existing_repository
from durable_streams_client.admin.backup.repository import Repository, shares_settings
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli.common import add_connection_options, resolve_connection
from durable_streams_client.cli.output import ProgressBar
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_cluster.admin.checkpoint import OBJECTS_DIR
from durable_streams_cluster.admin.objects import AmbiguousStoreError, list_prefixes, repair_bucket
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, report, reports_config_errors
from durable_streams_cluster.cold_tier.uploader import parse_object_number
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.threads import BlockingRunner
from durable_streams_cluster.server.environment import open_bucket
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.telemetry import logs
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1.admin_pb2 import CheckpointManifest

_DESCRIPTION = """\
Put objects that are missing from the bucket or damaged back from a backup repository. The command asks the running
deployment at --target for its bucket and its objects. It replaces the missing objects first, and then downloads and
checks all others. Finally, the deployment itself reads every object, to confirm the repair.

The command needs the same AWS settings as a node. If the repository is on another store, set BACKUP_AWS_* for it: see
durable-streams admin backup --help.

Reads succeed as soon as their object is back. The next sweep clears the report of missing objects in admin status.
"""
_EPILOG = """\
examples:
  durable-streams admin repair-bucket /mnt/backups --target a:4438

exit codes: 0 all objects are intact now, 1 an object has no intact copy or the command failed, 2 usage error
"""
_SETTINGS_ADVICE = (
    "Next step: use the AWS settings or the mount of the nodes, set BACKUP_AWS_* for a repository on another store, "
    "and run the command again"
)


def configure(parser: CommandParser) -> None:
    """Define ``admin repair-bucket``."""
    parser.define(reports_config_errors(_run), _DESCRIPTION, _EPILOG)
    parser.add_argument("repository", metavar="REPOSITORY", help="the backup repository")
    add_connection_options(parser, grpc_only=True, timeout_s=10)


def _run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    resolve_connection(parser, options, environ)
    try:
        return asyncio.run(_repair(open_existing_repository(options.repository, os.environ), options))
    except (AdminError, RepositoryError, Unavailable) as error:
        return report(str(error), EXIT_FAULT)
    except KeyboardInterrupt:
        report("interrupted. Next step: run the command again", EXIT_FAULT)
        raise


async def _repair(repository: Repository, options: argparse.Namespace) -> int:
    admin = Admin(options.target, options.timeout, options.token, options.tls)
    url = await _fetch_bucket_url(admin)
    bucket = open_bucket(url, Metrics())
    async with admin.checkpoints() as checkpoints:
        # The shards that were split from one parent share objects.
        rows = {row.path: row for shard in checkpoints.shards for row in _list_objects(shard.manifest)}
    repaired: list[str] = []
    # The prefixes are random, so any file under them shows that this command has reached the deployment's store.
    if rows and not await list_prefixes(bucket, rows.values()):
        if shares_settings(options.repository, url, os.environ):
            raise AmbiguousStoreError(url)
        repaired = await _probe_store(admin, repository, bucket, rows.values())
    total_bytes = sum(row.size for row in rows.values())
    with ProgressBar(sys.stderr.isatty()) as bar:
        result = await repair_bucket(repository, bucket, [*rows.values()], lambda size: bar.advance(size, total_bytes))
    repaired += result.repaired
    for outcome, paths in (("repaired", repaired), ("no intact copy", result.lost)):
        for path in sorted(paths):
            sys.stdout.write(f"{logs.escape(path)}: {outcome}\n")
    if rows and not result.lost and (problem := await _find_read_problem(admin)):
        raise AdminError(
            f"this command finds all objects intact, but the deployment does not confirm that: {problem}. "
            f"{_SETTINGS_ADVICE}"
        )
    sys.stdout.write(f"Checked {len(rows)} objects, and repaired {len(repaired)}.\n")
    if not result.lost:
        return EXIT_OK
    return report(
        f"{options.repository} has no intact copy of {len(result.lost)} missing or damaged objects. Next step: repeat "
        "the command with another repository. If there is none, delete the streams that the leader's log names",
        EXIT_FAULT,
    )


async def _probe_store(admin: Admin, repository: Repository, bucket: Bucket, rows: Collection[ObjectRow]) -> list[str]:
    """Check that an empty bucket is the deployment's, which must lack an object, and find it once it is put back.

    Returns:
        The path of that object, or nothing if the repository has no intact copy of any object.

    Raises:
        AdminError: The deployment reads another store. The bucket is empty again.
    """
    stored = await BlockingRunner("listing the backup repository", timeout_s=None).run(repository.list_names, FILES)
    digests = set(stored)
    for row in sorted(rows, key=lambda row: row.size):
        if row.sha256.hex() not in digests:
            continue
        if not await _find_read_problem(admin, row):
            raise AdminError(f"the deployment reads {row.path}, but this command finds no objects. {_SETTINGS_ADVICE}")
        result = await repair_bucket(repository, bucket, [row], lambda _: None)
        if result.lost:
            continue
        if problem := await _find_read_problem(admin, row):
            await bucket.delete(row.path)
            raise AdminError(f"the deployment does not find a test upload: {problem}. {_SETTINGS_ADVICE}")
        return result.repaired
    return []


async def _find_read_problem(admin: Admin, row: ObjectRow | None = None) -> str:
    """Let the deployment read and verify one object, or all. Return why that failed, or an empty string."""
    async with admin.checkpoints() as checkpoints:
        try:
            # Read concurrently, because a node deletes a checkpoint that is not being read.
            await asyncio.gather(*(_read_objects(shard, row) for shard in checkpoints.shards))
        except AdminError as error:
            return str(error).partition(". Next step: ")[0]
    return ""


async def _read_objects(checkpoint: CheckpointSource, row: ObjectRow | None) -> None:
    start = OBJECTS_DIR if row is None else OBJECTS_DIR + row.name
    indexes = [index for index, file in enumerate(checkpoint.manifest.files) if file.path.startswith(start)]
    if not indexes:
        return
    async for _ in checkpoint.read_files(indexes):
        pass  # The node verifies the checksums.


async def _fetch_bucket_url(admin: Admin) -> str:
    status = await admin.status()
    urls = {member.report.bucket.url for group in (status, *status.shards) for member in group.members} - {""}
    if len(urls) != 1:
        raise ConfigError(
            f"the nodes must report one bucket, but report {', '.join(sorted(urls)) or 'none'}. Next step: check "
            "--target and the nodes' bucket setting"
        )
    return urls.pop()


def _list_objects(manifest: CheckpointManifest) -> Iterator[ObjectRow]:
    for file in manifest.files:
        if file.path.startswith(OBJECTS_DIR):
            prefix = manifest.prefixes[file.prefix_index]
            name = file.path.removeprefix(OBJECTS_DIR)
            yield ObjectRow(parse_object_number(file.path), prefix, name, file.size, sha256=file.sha256)
