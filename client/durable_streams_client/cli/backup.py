"""``durable-streams admin backup``: create, list and verify backups. ``admin`` defines the options."""

import argparse
import asyncio
import json
import os
import sys
from datetime import UTC, datetime

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Repository, open_repository
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli.output import ProgressBar, format_table_lines, printable
from durable_streams_client.errors import AdminError, RepositoryError

DEFAULT_RATE = 50 * 2**20
"""The default read limit in bytes per second. It leaves disk bandwidth for the node."""
NICENESS = 10
"""The process's niceness. These commands may run on a node's machine, where appends take priority."""

DESCRIPTION = "Back up a whole deployment to a directory or an S3-compatible bucket."
CREATE = """\
Back up a running deployment through any node or gateway. The backup contains every write acknowledged before it
started.
Files that an earlier backup of the same node contains are not read or stored again. With several shards, the backup
covers all of them, and the command or the gateway connects to a member of each.
Old data that the cluster keeps in a bucket is included, and each object is copied only once.
"""
VERIFY = "Read backups and verify the checksum of each file. Only a restore tests a backup completely."
EPILOG = """\
REPOSITORY is a directory or s3://BUCKET/PREFIX. S3 needs durable-streams-cluster[s3] and uses the standard AWS settings
(AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY).

examples:
  durable-streams admin backup create /mnt/backups --keep 7
  durable-streams admin backup create s3://backups/streams --rate 200MiB
  durable-streams admin backup list /mnt/backups
  durable-streams admin backup verify /mnt/backups
  durable-streams admin restore /mnt/backups /var/lib/durable-streams

exit codes: 0 success, 1 rejected, corrupt or unreachable, 2 usage error
"""


async def execute(action: str, options: argparse.Namespace) -> str:
    """Perform the action and return the text to print. Raises AdminError."""
    if os.getpriority(os.PRIO_PROCESS, 0) < NICENESS:
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
    try:
        repository = await asyncio.to_thread(open_repository, options.repository, os.environ)
        match action:
            case "create":
                return await _create(repository, options)
            case "list":
                backups, corrupt = await asyncio.to_thread(operations.list_backups, repository)
                sys.stderr.write("".join(f"durable-streams: {printable(problem)}\n" for problem in corrupt))
                return _format_json(backups) if options.output == "json" else _format_table(backups)
            case _:
                return await asyncio.to_thread(
                    _verify,
                    repository,
                    options.backup,
                    operations.RateLimiter(options.rate),
                    asyncio.get_running_loop(),
                )
    except RepositoryError as error:
        raise AdminError(str(error)) from error


async def _create(repository: Repository, options: argparse.Namespace) -> str:
    admin, started_at = Admin(options.target, options.timeout, options.token, options.tls), datetime.now(UTC)
    with ProgressBar(sys.stderr.isatty()) as bar:
        async with operations.backup_marker(repository, started_at, _report_waiting), admin.checkpoints() as source:
            manifest = await operations.create_backup(
                source.cluster, source.shards, repository, started_at, bar.advance, options.rate
            )
    deleted = []
    if options.keep:
        deleted = await asyncio.to_thread(
            operations.prune, repository, options.keep, datetime.now(UTC), manifest.cluster
        )
    if options.output == "json":
        return _format_json([manifest])
    shard_count = len(manifest.shards)
    origin = f"{shard_count} shards" if shard_count > 1 else f"{manifest.shards[0].node} at index {manifest.index}"
    summary = (
        f"{manifest.id}: {_format_size(manifest.size)} from {origin}; "
        f"{_format_size(bar.transferred_bytes)} transferred\n"
    )
    return summary + "".join(f"deleted: {backup_id}\n" for backup_id in deleted)


def _report_waiting() -> None:
    sys.stderr.write(
        "durable-streams: waiting for another process to finish pruning the repository (up to an hour, if it was "
        "killed)\n"
    )


def _verify(
    repository: Repository, backup_id: str | None, limiter: operations.RateLimiter, loop: asyncio.AbstractEventLoop
) -> str:
    backups, corrupt = (
        ([operations.read_manifest(repository, backup_id)], [])
        if backup_id is not None
        else operations.list_backups(repository)
    )
    if not backups and not corrupt:
        raise AdminError("no backups found. Next step: create one with durable-streams admin backup create")
    with ProgressBar(sys.stderr.isatty()) as bar:

        def on_progress(count: int, total: int) -> None:
            bar.advance(count, total)
            asyncio.run_coroutine_threadsafe(limiter.throttle(count), loop).result()

        problems = [*corrupt, *operations.verify_backups(backups, repository, on_progress)]
    if problems:
        hint = "Next step: delete the corrupt files and create a new backup, which uploads missing files again"
        raise AdminError(f"{'; '.join(problems)}. {hint}")
    return "".join(f"{backup.id}: ok\n" for backup in backups)


def _format_size(size: int) -> str:
    return f"{size / 1e6:.1f} MB"


def _format_table(backups: list[Manifest]) -> str:
    rows = [
        (
            backup.id,
            backup.taken_at,
            backup.cluster,
            ",".join(shard.node for shard in backup.shards),
            str(backup.index),
            _format_size(backup.size),
            backup.shards[0].version,
        )
        for backup in backups
    ]
    return (
        "\n".join(format_table_lines([("BACKUP", "TAKEN AT", "CLUSTER", "NODE", "INDEX", "SIZE", "VERSION"), *rows]))
        + "\n"
    )


def _format_json(backups: list[Manifest]) -> str:
    rows = [
        {
            "id": backup.id,
            "taken_at": backup.taken_at,
            "cluster": backup.cluster,
            "shards": [{"node": shard.node, "term": shard.term, "index": shard.index} for shard in backup.shards],
            "bytes": backup.size,
            "files": len(backup.files),
            "version": backup.shards[0].version,
        }
        for backup in backups
    ]
    return json.dumps({"backups": rows}, indent=2) + "\n"
