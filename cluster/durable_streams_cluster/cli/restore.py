"""``durable-streams admin restore`` and ``admin verify``: offline operations on data directories."""

import argparse
import json
import os
import sys
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import SystemRandom

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Place, place
from durable_streams_client.cli.common import add_output_option
from durable_streams_client.cli.output import Progress
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.errors import PlaceError
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.admin.restore import restore
from durable_streams_cluster.cli.process import reports_config_errors
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, StorageError
from durable_streams_cluster.config.node import parse_node
from durable_streams_cluster.telemetry import logs

EXIT_OK, EXIT_REFUSED = 0, 1

_RESTORE = """\
Restore a backup into an empty directory. The result is the only member of a new cluster with a new ID: start it, and
let other nodes join with empty directories. No running node is affected.
"""
_RESTORE_EPILOG = """\
REPOSITORY is a directory or s3://BUCKET/PREFIX: see durable-streams admin backup --help. Reads at offsets written after
the backup get 410, and those offsets are never reused. If the command is interrupted, run it again to resume.

examples:
  durable-streams admin restore /mnt/backups ./data
  durable-streams admin restore s3://backups/streams /var/lib/durable-streams --backup 20261220T055238Z-1234
  durable-streams serve --data-dir ./data

exit codes: 0 success, 1 rejected or corrupt, 2 usage error, or a directory that is not empty or is in use
"""
_VERIFY = """\
Read every log entry and append in the data directories of stopped nodes, and report their state and any corruption.
Nothing is changed.
"""
_VERIFY_EPILOG = """\
examples:
  durable-streams admin verify /var/lib/durable-streams

exit codes: 0 intact, 1 corrupt or unreadable, 2 usage error, or a directory that is not a data directory or is in use
"""


def configure_restore(parser: CommandParser) -> None:
    """Define ``admin restore``."""
    parser.define(reports_config_errors(partial(_run, _restore)), _RESTORE, _RESTORE_EPILOG)
    parser.add_argument("repository", metavar="REPOSITORY", help="the backup repository")
    parser.add_argument("directory", metavar="DIR", help="an empty or new directory")
    parser.add_argument(
        "--backup", metavar="BACKUP", help="backup ID (default: the newest, if all are from one cluster)"
    )
    parser.add_argument("--node", metavar="NAME", type=parse_node, help="the node's name (default: as in the backup)")
    add_output_option(parser)


def configure_verify(parser: CommandParser) -> None:
    """Define ``admin verify``."""
    parser.define(reports_config_errors(partial(_run, _verify)), _VERIFY, _VERIFY_EPILOG)
    parser.add_argument("directories", metavar="DIR", nargs="+", help="the data directory of a stopped node")


def _run(
    action: Callable[[argparse.Namespace], int], parser: CommandParser, argv: list[str], _environ: Mapping[str, str]
) -> int:
    options = parser.parse_args(argv)
    try:
        return action(options)
    except DataDirLocked as error:
        raise ConfigError(f"{error}. Next step: stop that node") from error
    except (PlaceError, StorageError, ValueError) as error:
        sys.stderr.write(f"durable-streams: error: {logs.escape(str(error))}\n")
        return EXIT_REFUSED


def _restore(options: argparse.Namespace) -> int:
    kept = place(options.repository, os.environ)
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
        f"Restored backup {backup.id} of cluster {backup.cluster}, taken at {backup.taken_at}, to "
        f"{options.directory}.\n"
        f"It now belongs to cluster {made.cluster}, with {made.node} as its only member. Start it with --node "
        f"{made.node}.\nThen start other nodes on empty directories, with --join and its peer address.\n"
        "If the old cluster is still running, set DURABLE_STREAMS_WEBHOOKS_ALLOW=none, or both will call the same "
        "webhooks.\n"
    )
    return EXIT_OK


def _chosen(kept: Place, id_: str | None) -> Manifest:
    if id_ is not None:
        return operations.read(kept, id_)
    found, damaged = operations.listed(kept)
    sys.stderr.write("".join(f"durable-streams: {logs.escape(problem)}\n" for problem in damaged))
    if not found:
        raise PlaceError("no backups found. Next step: check the repository with admin backup list")
    clusters = {each.cluster for each in found}
    newest = [operations.by_age(each for each in found if each.cluster == cluster)[-1] for cluster in clusters]
    if len(newest) > 1:
        # Do not default to the newest backup. After a total loss, an empty cluster may have bootstrapped itself and
        # been backed up since.
        there = "".join(
            f"\n  --backup {each.id}   cluster {each.cluster}, {each.size} bytes"
            for each in sorted(newest, key=lambda each: each.id)
        )
        raise PlaceError(
            f"the repository has backups of several clusters. Next step: choose one. The newest are:{there}"
        )
    return newest[0]


def _verify(options: argparse.Namespace) -> int:
    code = EXIT_OK
    for each in options.directories:
        found = inspect_data_dir(Path(each))
        if found.damage:
            code = EXIT_REFUSED
            said = f"corrupt: {found.damage}"
        elif found.held is None:
            said = f"intact; {found.node} has stored nothing yet"
        else:
            said = f"intact; {found.node} of cluster {found.cluster}, last index {found.held.last.index}"
        sys.stdout.write(f"{logs.escape(f'{each}: {said}')}\n")
    return code
