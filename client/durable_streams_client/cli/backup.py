"""``durable-streams admin backup``: create, list and verify backups. ``admin`` defines the options."""

import argparse
import asyncio
import json
import os
import shlex
import sys
from datetime import UTC, datetime

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Repository, open_repository
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli.admin_output import is_read_only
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

--final prepares a split into more shards. It takes an ordinary backup if the deployment is writable, seals every shard,
and then takes the final, incremental backup, to which the default --rate does not apply. A sealed deployment serves
reads, but rejects writes until admin read-only off --unseal. The command can be repeated.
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
_UNSEAL_COMMAND = "durable-streams admin read-only off --unseal"
_FINAL_NEXT_STEPS = f"""\
This backup is final. The deployment is sealed: it serves reads and rejects writes. To split it into N shards:
  1. On one host, run: durable-streams admin restore {{repository}} NEW_DIR --backup {{backup_id}} --split-into N
     If the deployment has a bucket, add --bucket with its URL.
  2. Stop all old nodes, and keep their data directories.
  3. Start that host with --shards N --data-dir NEW_DIR. Start the others with --shards N, --join and empty directories.
  4. Once every shard has all its voters, run: durable-streams admin read-only off
To go back before step 4, stop any new nodes, start the old ones, and run: {_UNSEAL_COMMAND}
Then take an ordinary backup, which marks this one as outdated.
"""


async def execute(action: str, options: argparse.Namespace) -> str:
    """Perform the action and return the text to print. Raises AdminError."""
    is_urgent = action == "create" and options.final  # Writers wait for a final backup.
    if not is_urgent and os.getpriority(os.PRIO_PROCESS, 0) < NICENESS:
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
                    operations.RateLimiter(options.rate or DEFAULT_RATE),
                    asyncio.get_running_loop(),
                )
    except RepositoryError as error:
        raise AdminError(str(error)) from error


async def _create(repository: Repository, options: argparse.Namespace) -> str:
    admin = Admin(options.target, options.timeout, options.token, options.tls)
    if options.final:
        manifest, summary = await _take_final_backup(admin, repository, options.rate)
        summary += _FINAL_NEXT_STEPS.format(repository=shlex.quote(options.repository), backup_id=manifest.id)
    else:
        manifest, summary = await _take_backup(admin, repository, options.rate or DEFAULT_RATE)
    deleted = []
    if options.keep:
        deleted = await asyncio.to_thread(
            operations.prune, repository, options.keep, datetime.now(UTC), manifest.cluster
        )
    if options.output == "json":
        return _format_json([manifest])
    return summary + "".join(f"deleted: {backup_id}\n" for backup_id in deleted)


async def _take_backup(admin: Admin, repository: Repository, rate: int | None) -> tuple[Manifest, str]:
    """Take one backup, and return its manifest and a summary line."""
    started_at = datetime.now(UTC)
    with ProgressBar(sys.stderr.isatty()) as bar:
        async with operations.backup_marker(repository, started_at, _report_waiting), admin.checkpoints() as source:
            manifest = await operations.create_backup(
                source.cluster, source.shards, repository, started_at, bar.advance, rate
            )
    shard_count = len(manifest.shards)
    origin = f"{shard_count} shards" if shard_count > 1 else f"{manifest.shards[0].node} at index {manifest.index}"
    summary = (
        f"{manifest.id}: {_format_size(manifest.size)} from {origin}; "
        f"{_format_size(bar.transferred_bytes)} transferred\n"
    )
    return manifest, summary


async def _take_final_backup(admin: Admin, repository: Repository, rate: int | None) -> tuple[Manifest, str]:
    """Seal the deployment and back it up. While it is still writable, copy the bulk of the data first."""
    if not is_read_only(await admin.status()):
        _, summary = await _take_backup(admin, repository, rate or DEFAULT_RATE)
        sys.stderr.write(f"durable-streams: preliminary backup {summary}")
    # Print the way back now, because the process may be interrupted or killed.
    sys.stderr.write(f"durable-streams: sealing the deployment; to undo that, run {_UNSEAL_COMMAND}\n")
    state = "Some or all shards may be sealed and read-only"
    try:
        await admin.set_write_mode("sealed")
        state = "The deployment is sealed and read-only"
        manifest, summary = await _take_backup(admin, repository, rate)
    except (AdminError, RepositoryError, OSError) as error:
        raise AdminError(
            f"the final backup failed: {error}. {state}. To continue, repeat this command. To accept writes again, "
            f"run {_UNSEAL_COMMAND}"
        ) from error
    if not manifest.is_final:
        raise AdminError(
            f"backup {manifest.id} is not final, because a shard was unsealed meanwhile. Next step: repeat this "
            f"command, or make all shards writable with {_UNSEAL_COMMAND}"
        )
    return manifest, summary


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
            "yes" if backup.is_final else "no",
        )
        for backup in backups
    ]
    header = ("BACKUP", "TAKEN AT", "CLUSTER", "NODE", "INDEX", "SIZE", "VERSION", "FINAL")
    return "\n".join(format_table_lines([header, *rows])) + "\n"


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
            "final": backup.is_final,
        }
        for backup in backups
    ]
    return json.dumps({"backups": rows}, indent=2) + "\n"
