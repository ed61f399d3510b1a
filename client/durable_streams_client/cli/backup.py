"""``durable-streams admin backup``: what operators type, and what they are shown."""

import argparse
import asyncio
import json
import os
import re
import sys
from collections.abc import Callable
from datetime import UTC, datetime

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Place, PlaceError, place
from durable_streams_client.admin.client import Admin, AdminError
from durable_streams_client.cli import argtypes as arguments
from durable_streams_client.cli.output import Progress, printable, table

_UNITS = {"": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "KB": 10**3, "MB": 10**6, "GB": 10**9}

RATE = 50 * 2**20
"""Bytes a second. The disk of a node has other work."""
NICE = 10
"""These commands may run beside a node, whose appends come first."""

_DESCRIPTION = "Keep copies of a whole cluster in a folder, or in a bucket of an S3-compatible store."
_CREATE = """\
Store all that the cluster holds as of now, while it goes on: any node gives it, and all that was acknowledged before is
in it. What an earlier backup of the same node has is not read and not stored again.
"""
_LIST = "Show which backups there are."
_VERIFY = (
    "Read backups through, and compare each file with its checksum. To be sure of all else, restore one somewhere."
)
_EPILOG = """\
PLACE is a folder, or s3://BUCKET/PREFIX; that takes durable-streams-cluster[s3], and is set up as any AWS program
(AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY).

examples:
  durable-streams admin backup create /mnt/backups --keep 7
  durable-streams admin backup create s3://backups/streams --rate 200MiB
  durable-streams admin backup list /mnt/backups
  durable-streams admin backup verify /mnt/backups
  durable-streams admin restore /mnt/backups /var/lib/durable-streams

exit codes: 0 done, 1 refused, damaged or nobody could be reached, 2 bad usage
"""


def add(actions: "argparse._SubParsersAction[argparse.ArgumentParser]", common: Callable[..., None]) -> None:
    """Its parsers, among those of other actions; ``common``: adds the options that all have which ask nodes."""
    words = {"epilog": _EPILOG, "formatter_class": argparse.RawDescriptionHelpFormatter, "allow_abbrev": False}
    backup = actions.add_parser("backup", help="keep copies of all streams", description=_DESCRIPTION, **words)  # type: ignore[arg-type]
    what = backup.add_subparsers(dest="what", required=True, metavar="WHAT")

    def one(name: str, short: str, long: str) -> argparse.ArgumentParser:
        each = what.add_parser(name, help=short, description=long, **words)  # type: ignore[arg-type]
        each.add_argument("place", metavar="PLACE", help="a folder, or s3://BUCKET/PREFIX")
        return each

    create = one("create", "make one now", _CREATE)
    create.add_argument(
        "--keep", metavar="N", type=arguments.count, help="then delete all but the newest N backups of this cluster"
    )
    common(create)
    output = one("list", "which there are", _LIST)
    output.add_argument("-o", "--output", choices=("table", "json"), default="table", help="(default table)")
    verify = one("verify", "read them through", _VERIFY)
    verify.add_argument("backup", metavar="BACKUP", nargs="?", help="only this one (default: all)")
    for each in (create, verify):
        each.add_argument(
            "--rate", metavar="SIZE", type=_size, default=RATE, help="read so much a second at most (default 50MiB)"
        )


def _size(given: str) -> int:
    found = re.fullmatch(r"([0-9]{1,15})([A-Za-z]{0,3})", given)
    size = int(found[1]) * _UNITS.get(found[2], 0) if found else 0
    if not size:
        raise argparse.ArgumentTypeError(f"{given!r} is not a size: write bytes, or 50MiB, 1GB and so on")
    return size


async def answer(options: argparse.Namespace) -> str:
    """Do what was asked for, and return what to print. Raises AdminError."""
    if os.getpriority(os.PRIO_PROCESS, 0) < NICE:
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    try:
        kept = await asyncio.to_thread(place, options.place, os.environ)
        match options.what:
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
    said = f"{made.id}: {_bytes(made.size)} of {made.node}, up to entry {made.index}; {_bytes(bar.done)} were new\n"
    return said + "".join(f"deleted: {each}\n" for each in gone)


def _waits() -> None:
    sys.stderr.write(
        "durable-streams: somebody does away with old backups there, and is waited for; if that was killed, for an "
        "hour at most\n"
    )


def _verify(kept: Place, id_: str | None, pace: operations.Pace, loop: asyncio.AbstractEventLoop) -> str:
    backups, damaged = ([operations.read(kept, id_)], []) if id_ is not None else operations.listed(kept)
    if not backups and not damaged:
        raise AdminError("there is no backup. Next step: make one with durable-streams admin backup create")
    with Progress(sys.stderr.isatty()) as bar:

        def moved(count: int, total: int) -> None:
            bar.moved(count, total)
            asyncio.run_coroutine_threadsafe(pace.keep(count), loop).result()

        wrong = [*damaged, *operations.check(backups, kept, moved)]
    if wrong:
        step = "Next step: delete what is damaged, and make another backup: it stores anew what is missing"
        raise AdminError(f"{'; '.join(wrong)}. {step}")
    return "".join(f"{each.id}: as it was stored\n" for each in backups)


def _bytes(size: int) -> str:
    return f"{size / 1e6:.1f} MB"


def _as_table(found: list[Manifest]) -> str:
    rows = [
        (each.id, each.taken_at, each.cluster, each.node, str(each.index), _bytes(each.size), each.version)
        for each in found
    ]
    return "\n".join(table([("BACKUP", "TAKEN AT", "CLUSTER", "NODE", "ENTRY", "SIZE", "VERSION"), *rows])) + "\n"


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
