"""``durable-streams admin backup``: create, list, verify and delete backups. ``admin`` defines the options."""

import argparse
import asyncio
import contextlib
import json
import os
import shlex
import sys
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from typing import Final

from durable_streams_client.admin.backup import markers, operations, pruning
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Repository, open_repository
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli.admin_output import bucket_failure, is_sealed, list_write_modes
from durable_streams_client.cli.output import ProgressBar, format_table_lines, printable
from durable_streams_client.errors import AdminError, LeftoversError, RepositoryError
from durable_streams_common.platforms import describe_linux_requirement

DEFAULT_RATE = 50 * 2**20
"""The default read limit in bytes per second. It leaves disk bandwidth for the node."""
NICENESS = 10
"""The process's niceness. These commands may run on a node's machine, where appends take priority."""
EXIT_LEFTOVERS = 5
"""The exit code if data remains that the command should have deleted."""

DESCRIPTION = "Back up a whole deployment to a directory or an S3-compatible bucket."
CREATE = """\
Back up a running deployment through any node or gateway. The backup contains every write acknowledged before it
started. The first backup creates the repository, and reports that.
Files that an earlier backup of the same node contains are verified in the repository, and copied again only if they are
damaged. With several shards, the backup covers all of them, and the command or the gateway connects to a member of
each.
Old data that the cluster keeps in a bucket is included, and each object is copied only once.

--final prepares a split into more shards. It takes an ordinary backup unless the deployment is sealed, seals every
shard, and takes the final, incremental backup, to which the default --rate does not apply. A sealed deployment serves
reads, but rejects writes until admin read-only off --unseal. The command can be repeated.
It refuses if the bucket is failing or has lost objects.
"""
VERIFY = "Read backups and verify the checksum of each file. Only a restore tests a backup completely."
DELETE = """\
Permanently delete the given backups, the files that no other backup needs, and whatever interrupted commands have left.
In a versioned bucket, this includes their old versions. Without BACKUP, the command only cleans up.
"""
EPILOG = """\
REPOSITORY is a directory or s3://BUCKET/PREFIX. S3 needs durable-streams-cluster[s3] and uses the standard AWS settings
(AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY). If the repository is on another store than
the cluster's bucket, set BACKUP_AWS_ENDPOINT_URL, BACKUP_AWS_ACCESS_KEY_ID and so on, which apply only to it.

examples:
  durable-streams admin backup create /mnt/backups --keep 7
  durable-streams admin backup create s3://backups/streams --rate 200MiB
  durable-streams admin backup list /mnt/backups
  durable-streams admin backup verify /mnt/backups
  durable-streams admin backup delete /mnt/backups 20261226T145837Z-2-ae0d1d23
  durable-streams admin restore /mnt/backups /var/lib/durable-streams

exit codes: 0 success, 1 rejected, corrupt or unreachable, 2 usage error, 5 data remains that should have been deleted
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
    if sys.platform == "win32":  # A backup checks for other processes with os.kill(pid, 0), which sends Ctrl-C there.
        raise AdminError(describe_linux_requirement("admin backup"))
    is_urgent = action == "create" and options.final  # Writers wait for a final backup.
    if not is_urgent and os.getpriority(os.PRIO_PROCESS, 0) < NICENESS:
        os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
    try:
        open_location = _open_or_create if action == "create" else operations.open_existing_repository
        repository = await asyncio.to_thread(open_location, options.repository, os.environ)
        if action in ("list", "verify"):
            await asyncio.to_thread(_report_hidden_backups, repository)
        match action:
            case "create":
                return await _create(repository, options)
            case "list":
                backups, corrupt = await asyncio.to_thread(operations.list_backups, repository)
                for problem in corrupt.values():
                    _report(problem)
                return _format_json(backups) if options.output == "json" else _format_table(backups)
            case "delete":
                return await _delete(repository, options)
            case _:
                return await _verify(repository, options.backup, options.rate or DEFAULT_RATE)
    except RepositoryError as error:
        raise AdminError(str(error)) from error


def _open_or_create(location: str, environ: Mapping[str, str]) -> Repository:
    repository = open_repository(location, environ)
    if operations.ensure_repository(repository, location):
        _report(f"created a new repository in {location}. If it should have earlier backups, check REPOSITORY")
    elif not operations.list_backup_ids(repository):  # A failed attempt may have created it at a mistyped location.
        _report(f"{location} has no earlier backups. If it should have, check REPOSITORY")
    return repository


def _report_hidden_backups(repository: Repository) -> None:
    if hidden_ids := operations.find_hidden_ids(repository):
        _report(f"warning: {operations.describe_hidden(hidden_ids)}")


async def _create(repository: Repository, options: argparse.Namespace) -> str:
    admin = Admin(options.target, options.timeout, options.token, options.tls)
    verify = not options.no_verify
    if options.final:
        manifest, summary = await _take_final_backup(admin, repository, options.rate, verify=verify)
        summary += _FINAL_NEXT_STEPS.format(repository=shlex.quote(options.repository), backup_id=manifest.id)
    else:
        manifest, summary = await _take_backup(admin, repository, options.rate or DEFAULT_RATE, verify=verify)
    if options.keep:
        result = await asyncio.to_thread(pruning.prune, repository, options.keep, manifest, datetime.now(UTC))
    else:
        await asyncio.to_thread(pruning.clean_up, repository, datetime.now(UTC))
        result = pruning.PruneResult()
    sys.stdout.write(_format_json([manifest]) if options.output == "json" else summary + _format_deleted(result))
    _check_leftovers(result, f"backup {manifest.id} is complete, but pruning is not")
    return ""


async def _delete(repository: Repository, options: argparse.Namespace) -> str:
    existing = await asyncio.to_thread(operations.list_backup_ids, repository)
    existing += await asyncio.to_thread(operations.list_recoverable_ids, repository)
    backup_ids = [backup_id for backup_id in existing if backup_id in options.backups]
    result = await asyncio.to_thread(pruning.delete_backups, repository, backup_ids, datetime.now(UTC))
    if options.output == "json":
        sys.stdout.write(json.dumps({"deleted": result.deleted}, indent=2) + "\n")
    else:
        sys.stdout.write(_format_deleted(result))
    _check_leftovers(result, "the deletion is not complete")
    if unknown := [backup_id for backup_id in options.backups if backup_id not in existing]:
        raise AdminError(f"backup {', '.join(unknown)} not found. Next step: list the backups with admin backup list")
    return ""


def _check_leftovers(result: pruning.PruneResult, message: str) -> None:
    """Print each leftover, and raise LeftoversError if there is one."""
    sys.stdout.flush()
    for leftover in result.leftovers:
        _report(f"warning: {leftover}")
    if result.leftovers:
        raise LeftoversError(f"{message}. Next step: see the warnings above")


async def _take_backup(admin: Admin, repository: Repository, rate: int | None, *, verify: bool) -> tuple[Manifest, str]:
    """Take one backup, and return its manifest and a summary line."""
    with ProgressBar(sys.stderr.isatty()) as bar:
        manifest = await operations.create_backup(
            admin.checkpoints, repository, datetime.now(UTC), bar.advance, rate=rate, verify=verify, on_notice=_report
        )
    shard_count = len(manifest.shards)
    origin = f"{shard_count} shards" if shard_count > 1 else f"{manifest.shards[0].node} at index {manifest.index}"
    summary = (
        f"{manifest.id}: {_format_size(manifest.size)} from {origin}; "
        f"{_format_size(bar.transferred_bytes)} transferred\n"
    )
    return manifest, summary


async def _take_final_backup(
    admin: Admin, repository: Repository, rate: int | None, *, verify: bool
) -> tuple[Manifest, str]:
    """Seal the deployment and back it up. Unless it is sealed already, take an ordinary backup first.

    That backup copies the bulk of the data while writes continue.
    """
    status = await admin.status()
    if problem := bucket_failure(status):
        raise AdminError(f"cannot take a final backup: {problem}")
    if not is_sealed(status):
        _, summary = await _take_backup(admin, repository, rate or DEFAULT_RATE, verify=verify)
        sys.stderr.write(f"durable-streams: preliminary backup {summary}")
        verify = False  # Do not verify the same files again while writers wait.
    earlier_ids = await asyncio.to_thread(operations.list_backup_ids, repository)
    earlier_modes = list_write_modes(await admin.status())
    # Print the way back now, because the process may be killed.
    sys.stderr.write(f"durable-streams: sealing the deployment; to undo that, run {_UNSEAL_COMMAND}\n")
    try:
        await admin.set_write_mode("sealed")
        manifest, summary = await _take_backup(admin, repository, rate, verify=verify)
    except (AdminError, RepositoryError, OSError) as error:
        state = await _undo_seal(admin, repository, earlier_modes, earlier_ids)
        raise AdminError(f"the final backup failed: {error}. {state}") from error
    except asyncio.CancelledError:
        _report(await _undo_seal(admin, repository, earlier_modes, earlier_ids))
        raise
    if not manifest.is_final:
        raise AdminError(
            f"backup {manifest.id} is not final, because a shard was unsealed meanwhile. Next step: repeat this "
            f"command, or make all shards writable with {_UNSEAL_COMMAND}"
        )
    return manifest, summary


async def _undo_seal(
    admin: Admin, repository: Repository, earlier_modes: set[str], earlier_ids: Collection[str]
) -> str:
    """Restore the write mode after a failed final backup, if that is safe. Return a description of the state.

    It is safe only if no final backup can exist, from which a successor could have been restored. So the deployment
    must have been unsealed before this command, and no other backup may have run since.
    """
    with contextlib.suppress(AdminError, RepositoryError, OSError):
        if earlier_modes in ({"writable"}, {"read-only"}) and not await asyncio.to_thread(
            _has_new_backup, repository, earlier_ids
        ):
            mode: Final = "writable" if "writable" in earlier_modes else "read-only"
            await admin.set_write_mode(mode, unseal=True)
            return f"The deployment is {mode} again. To continue, repeat this command"
    return (
        "Some or all shards may be sealed and read-only. To continue, repeat this command. To accept writes again, "
        f"run {_UNSEAL_COMMAND}"
    )


def _has_new_backup(repository: Repository, earlier_ids: Collection[str]) -> bool:
    """Return whether a backup is running, or has been added to ``earlier_ids``."""
    if markers.find_running(markers.list_markers(repository, datetime.now(UTC)), markers.BACKUP):
        return True
    return any(backup_id not in earlier_ids for backup_id in operations.list_backup_ids(repository))


def _report(message: str) -> None:
    sys.stderr.write(f"durable-streams: {printable(message)}\n")


async def _verify(repository: Repository, backup_id: str | None, rate: int) -> str:
    if backup_id is None:
        backups, corrupt = await asyncio.to_thread(operations.list_backups, repository)
    else:
        backups = [await asyncio.to_thread(operations.read_manifest, repository, backup_id)]
        corrupt = {}
    if not backups and not corrupt:
        raise AdminError("no backups found. Next step: create one with durable-streams admin backup create")
    with ProgressBar(sys.stderr.isatty()) as bar:
        problems = [*corrupt.values(), *await operations.verify_backups(backups, repository, bar.advance, rate)]
    if problems:
        raise AdminError(
            f"{'; '.join(problems)}. Next step: run admin backup create, which repairs the files that the deployment "
            "still has. Remove backups that stay damaged with admin backup delete"
        )
    return "".join(f"{backup.id}: ok\n" for backup in backups)


def _format_deleted(result: pruning.PruneResult) -> str:
    return "".join(f"deleted: {printable(backup_id)}\n" for backup_id in result.deleted)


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
