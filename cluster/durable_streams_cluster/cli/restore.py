"""``durable-streams admin restore`` and ``admin verify``: data directories of nodes that do not run."""

import argparse
import json
import os
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from random import SystemRandom

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Place, PlaceError, place
from durable_streams_client.cli.output import Progress
from durable_streams_cluster.admin.offline import look
from durable_streams_cluster.admin.restore import restore
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, StorageError
from durable_streams_cluster.config.node import parse_node
from durable_streams_cluster.telemetry import logs

EXIT_OK, EXIT_REFUSED = 0, 1

_RESTORE = """\
Make an empty directory that of a node which has what a backup has. It is of a new cluster, with a new id, and its
node the only member: start it, and let others join it on empty directories. Nothing that runs is touched.
"""
_RESTORE_EPILOG = """\
PLACE is a folder, or s3://BUCKET/PREFIX: see durable-streams admin backup --help. Offsets that clients have of what
came behind the backup are answered 410, and none is ever given out again for other bytes. It may be ended at any
moment, and the same command goes on from there.

examples:
  durable-streams admin restore /mnt/backups ./data
  durable-streams admin restore s3://backups/streams /var/lib/durable-streams --backup 20261220T055238Z-1234
  durable-streams serve --data-dir ./data

exit codes: 0 done, 1 refused or damaged, 2 bad usage, or a directory that has something else in it or that a node uses
"""
_VERIFY = """\
Read the data directories of nodes that do not run, every entry and every append, and say whether they are sound, and
what they hold. Nothing is changed.
"""
_VERIFY_EPILOG = """\
examples:
  durable-streams admin verify /var/lib/durable-streams

exit codes: 0 sound, 1 damaged or it cannot be told, 2 bad usage, or a directory that is none or that a node uses
"""


def run(argv: Sequence[str]) -> int:
    """Run ``restore ...`` or ``verify ...`` and return the exit code.

    Raises:
        ConfigError: a directory is not what it has to be, or a node uses it; nothing was changed.
        SystemExit: argparse printed help (0) or its complaint (2).

    """
    options = build().parse_args(argv)
    try:
        return _restore(options) if options.action == "restore" else _verify(options)
    except DataDirLocked as error:
        raise ConfigError(f"{error}. Next step: end that node") from error
    except (PlaceError, StorageError, ValueError) as error:
        sys.stderr.write(f"durable-streams: error: {logs.escape(str(error))}\n")
        return EXIT_REFUSED


def _restore(options: argparse.Namespace) -> int:
    kept = place(options.place, os.environ)
    with Progress(sys.stderr.isatty()) as bar, operations.restoring(kept, datetime.now(UTC)):
        backup = _chosen(kept, options.backup)
        made = restore(
            kept,
            backup,
            Path(options.directory),
            options.node,
            SystemRandom().randrange,
            lambda count: bar.moved(count, backup.size),
        )
    if options.output == "json":
        document = {"backup": backup.id, "directory": options.directory, "node": made.node, "cluster": made.cluster}
        sys.stdout.write(json.dumps(document, indent=2) + "\n")
        return EXIT_OK
    sys.stdout.write(
        f"{options.directory} holds backup {backup.id} of cluster {backup.cluster}, taken at {backup.taken_at}.\n"
        f"It is of cluster {made.cluster} now, and {made.node} its only member. Start it with --node "
        f"{made.node};\nthen others on empty directories, with --join and the address of its peer listener.\n"
        "If the old cluster still runs, set DURABLE_STREAMS_WEBHOOKS_ALLOW=none, or this one wakes its workers.\n"
    )
    return EXIT_OK


def _chosen(kept: Place, id_: str | None) -> Manifest:
    if id_ is not None:
        return operations.read(kept, id_)
    found, damaged = operations.listed(kept)
    sys.stderr.write("".join(f"durable-streams: {logs.escape(each)}\n" for each in damaged))
    if not found:
        raise PlaceError("there is no backup. Next step: see what is there with admin backup list")
    clusters = {each.cluster for each in found}
    newest = [operations.by_age(each for each in found if each.cluster == cluster)[-1] for cluster in clusters]
    if len(newest) > 1:
        # One that began by itself when all was lost has nothing in it, and the newest backup.
        there = "".join(
            f"\n  --backup {each.id}   cluster {each.cluster}, {each.size} bytes"
            for each in sorted(newest, key=lambda each: each.id)
        )
        raise PlaceError(f"there are backups of several clusters. Next step: say which one; the newest of each:{there}")
    return newest[0]


def _verify(options: argparse.Namespace) -> int:
    code = EXIT_OK
    for each in options.directories:
        found = look(Path(each))
        if found.damage:
            code = EXIT_REFUSED
            said = f"damaged: {found.damage}"
        elif found.held is None:
            said = f"sound; {found.node} has stored nothing yet"
        else:
            said = f"sound; {found.node} of cluster {found.cluster}, up to entry {found.held.last.index}"
        sys.stdout.write(f"{logs.escape(f'{each}: {said}')}\n")
    return code


def build() -> argparse.ArgumentParser:
    """The parser of both."""
    parser = argparse.ArgumentParser(prog="durable-streams admin", allow_abbrev=False)
    actions = parser.add_subparsers(dest="action", required=True)

    def action(name: str, short: str, long: str, epilog: str) -> argparse.ArgumentParser:
        form = argparse.RawDescriptionHelpFormatter
        return actions.add_parser(
            name, help=short, description=long, epilog=epilog, formatter_class=form, allow_abbrev=False
        )

    each = action("restore", "a data directory from a backup", _RESTORE, _RESTORE_EPILOG)
    each.add_argument("place", metavar="PLACE", help="where backups are")
    each.add_argument("directory", metavar="DIR", help="an empty directory, or a new one")
    each.add_argument("--backup", metavar="BACKUP", help="which one (default: the newest, if all are of one cluster)")
    each.add_argument("--node", metavar="NAME", type=parse_node, help="what the node is called (default: as it was)")
    each.add_argument("-o", "--output", choices=("table", "json"), default="table", help="(default table)")
    check = action("verify", "read a data directory through", _VERIFY, _VERIFY_EPILOG)
    check.add_argument("directories", metavar="DIR", nargs="+", help="the data directory of a node that does not run")
    return parser
