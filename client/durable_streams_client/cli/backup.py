"""``durable-streams admin backup``: create, list and verify backups. ``admin`` defines the options."""

import argparse
import asyncio
import json
import os
import sys
from datetime import UTC, datetime

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Place, place
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli.output import Progress, printable, table
from durable_streams_client.errors import AdminError, PlaceError

RATE = 50 * 2**20
"""The default read limit in bytes per second. It leaves disk bandwidth for the node."""
NICE = 10
"""The process's niceness. These commands may run on a node's machine, where appends take priority."""

DESCRIPTION = "Back up a whole cluster to a directory or an S3-compatible bucket."
CREATE = """\
Back up a running cluster from any node. The backup contains every write acknowledged before it started. Files that an
earlier backup of the same node contains are not read or stored again.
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
    if os.getpriority(os.PRIO_PROCESS, 0) < NICE:
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    try:
        kept = await asyncio.to_thread(place, options.repository, os.environ)
        match action:
            case "create":
                return await _create(kept, options)
            case "list":
                found, damaged = await asyncio.to_thread(operations.listed, kept)
                sys.stderr.write("".join(f"durable-streams: {printable(each)}\n" for each in damaged))
                return _as_json(found) if options.output == "json" else _as_table(found)
            case _:
                return await asyncio.to_thread(
                    _verify, kept, options.backup, operations.Pace(options.rate), asyncio.get_running_loop()
                )
    except PlaceError as error:
        raise AdminError(str(error)) from error


async def _create(kept: Place, options: argparse.Namespace) -> str:
    admin, began = Admin(options.target, options.timeout, options.token, options.tls), datetime.now(UTC)
    with Progress(sys.stderr.isatty()) as bar:
        async with operations.running(kept, began, _waits), admin.copy() as copy:
            made = await operations.take(copy, kept, began, bar.moved, options.rate)
    gone = []
    if options.keep:
        gone = await asyncio.to_thread(operations.tidy, kept, options.keep, datetime.now(UTC), made.cluster)
    if options.output == "json":
        return _as_json([made])
    said = f"{made.id}: {_bytes(made.size)} from {made.node} at index {made.index}; {_bytes(bar.done)} transferred\n"
    return said + "".join(f"deleted: {each}\n" for each in gone)


def _waits() -> None:
    sys.stderr.write(
        "durable-streams: waiting for another process to finish pruning the repository (up to an hour, if it was "
        "killed)\n"
    )


def _verify(kept: Place, id_: str | None, pace: operations.Pace, loop: asyncio.AbstractEventLoop) -> str:
    backups, damaged = ([operations.read(kept, id_)], []) if id_ is not None else operations.listed(kept)
    if not backups and not damaged:
        raise AdminError("no backups found. Next step: create one with durable-streams admin backup create")
    with Progress(sys.stderr.isatty()) as bar:

        def moved(count: int, total: int) -> None:
            bar.moved(count, total)
            asyncio.run_coroutine_threadsafe(pace.keep(count), loop).result()

        wrong = [*damaged, *operations.check(backups, kept, moved)]
    if wrong:
        step = "Next step: delete the corrupt files and create a new backup, which uploads missing files again"
        raise AdminError(f"{'; '.join(wrong)}. {step}")
    return "".join(f"{each.id}: ok\n" for each in backups)


def _bytes(size: int) -> str:
    return f"{size / 1e6:.1f} MB"


def _as_table(found: list[Manifest]) -> str:
    rows = [
        (each.id, each.taken_at, each.cluster, each.node, str(each.index), _bytes(each.size), each.version)
        for each in found
    ]
    return "\n".join(table([("BACKUP", "TAKEN AT", "CLUSTER", "NODE", "INDEX", "SIZE", "VERSION"), *rows])) + "\n"


def _as_json(found: list[Manifest]) -> str:
    rows = [
        {
            "id": each.id,
            "taken_at": each.taken_at,
            "cluster": each.cluster,
            "node": each.node,
            "term": each.term,
            "index": each.index,
            "bytes": each.size,
            "files": len(each.files),
            "version": each.version,
        }
        for each in found
    ]
    return json.dumps({"backups": rows}, indent=2) + "\n"
