"""``durable-streams admin recover``: form a new cluster from a surviving data directory after quorum loss."""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import SystemRandom

from durable_streams_client.cli.common import add_output_option
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.admin.offline import Recovered, inspect_data_dir, recover
from durable_streams_cluster.cli.process import reports_config_errors
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, StorageError
from durable_streams_cluster.replica.unsafe_recovery import Choice, Found, choose
from durable_streams_cluster.telemetry import logs

EXIT_OK, EXIT_REFUSED = 0, 1

_DESCRIPTION = """\
Recover a cluster after a majority of its nodes and their disks are permanently lost. This creates a new one-node
cluster from the most up-to-date data directory. Writes that only the lost nodes had are lost, even if acknowledged.

Without --unsafe, nothing in the data changes: the command reads the directories, which must be writable, and reports
what it would do. Name every remaining directory, including corrupt ones, and stop their nodes first. Recovery is
rejected if a majority of the directories is intact (start those nodes instead), or if one is inaccessible, because it
may still be intact.
"""
_EPILOG = """\
With --unsafe, the chosen directory gets a new cluster ID, and its node becomes the only member. Reads at offsets in the
lost data get 410, and those offsets are never reused. Start the node as before, and let the others join with empty
directories: their old ones can never rejoin. Interrupting the command is safe: the directory is then either unchanged
or recovered.

examples:
  durable-streams admin recover /mnt/n1 /mnt/n2 /mnt/n3
  durable-streams admin recover --unsafe /mnt/n1 /mnt/n2 /mnt/n3
  durable-streams admin recover --unsafe --yes c-0123456789abcdef /var/lib/durable-streams

exit codes: 0 success, 1 rejected, 2 usage error, or a directory that is not a data directory or is in use
"""


def configure(parser: CommandParser) -> None:
    """Define ``admin recover``."""
    parser.define(_run, _DESCRIPTION, _EPILOG)
    parser.add_argument("directories", metavar="DIR", nargs="+", help="the data directory of a stopped member")
    parser.add_argument("--unsafe", action="store_true", help="perform the recovery (default: dry run)")
    parser.add_argument("--from", metavar="DIR", dest="source", help="use this directory, not the most up-to-date one")
    parser.add_argument("--yes", metavar="CLUSTER", help="confirm with the old cluster's ID instead of at a prompt")
    add_output_option(parser)


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    if options.yes is not None and not options.unsafe:
        parser.error("--yes requires --unsafe")
    try:
        found = [inspect_data_dir(each) for each in dict.fromkeys(map(Path, options.directories))]
        choice = choose(found, str(Path(options.source)) if options.source is not None else None)
        as_json = options.output == "json"
        if not as_json:
            _print(_table(found, choice))
        made = _recover(options, choice)
    except DataDirLocked as error:
        raise ConfigError(f"{error}. Next step: stop that node and all other nodes of the cluster") from error
    except (StorageError, ValueError) as error:
        return _say(f"error: {error}", EXIT_REFUSED)
    _print(_as_json(found, choice, made) if as_json else _become(made) if made is not None else "")
    if made is not None and made.late:
        _say(f"WARNING: recovered, but the file 'identity' will be written at the next start: {made.late}", EXIT_OK)
    refused = choice.source is None or (options.unsafe and made is None)
    return EXIT_REFUSED if refused else EXIT_OK


def _recover(options: argparse.Namespace, choice: Choice) -> Recovered | None:
    """Perform the recovery if ``--unsafe`` is set and the user confirms. Return None otherwise."""
    if choice.source is None:
        _say(f"rejected: {choice.refusal}", EXIT_REFUSED)
        return None
    cluster = choice.source.cluster
    does = "replaces" if options.unsafe else "would replace"
    _say(f"WARNING: this {does} cluster {cluster} with a new one, created from {choice.source.directory}", EXIT_OK)
    for text in choice.lost:
        _say(f"WARNING: {text}", EXIT_OK)
    if not options.unsafe:
        _say("dry run: nothing was changed. To recover, repeat the command with --unsafe", EXIT_OK)
        return None
    if options.yes is None and not sys.stdin.isatty():
        raise ConfigError(f"cannot prompt for confirmation without a terminal. Next step: add --yes {cluster}")
    if options.yes is None:
        sys.stderr.write(f"To continue, type the ID of the old cluster ({cluster}): ")
        sys.stderr.flush()
    confirmed = sys.stdin.readline().strip() if options.yes is None else options.yes
    if confirmed != cluster:
        _say(f"rejected: {confirmed!r} does not match the cluster ID {cluster}. Nothing was changed", EXIT_REFUSED)
        return None
    return recover(choice.source, SystemRandom().randrange)


# --- Output


def _table(found: Sequence[Found], choice: Choice) -> str:
    rows = [["DIRECTORY", "NODE", "INSTANCE ID", "CLUSTER", "VOTERS", "TERM", "LAST TERM", "LAST", "APPLIED", "STATE"]]
    rows += [_row(each, choice) for each in found]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    notes = [f"{each.directory} is corrupt: {each.damage}" for each in found if each.damage]
    return "\n".join(map(logs.escape, [*lines, *([""] if notes else []), *notes])) + "\n"


def _become(made: Recovered) -> str:
    node, cluster = made.identity.node, made.identity.cluster
    return (
        f"{logs.escape(made.found.directory)} now belongs to cluster {cluster}, with {node} as its only member.\n"
        f"Start {node} as before. Then start the other nodes on empty directories, with --join and the peer address "
        f"of {node}.\nDo not start any node on one of the other old directories.\n"
    )


def _row(found: Found, choice: Choice) -> list[str]:
    about = [found.directory, found.node or "-", str(found.incarnation or "-"), found.cluster or "-"]
    state = "corrupt" if found.damage else "chosen" if found is choice.source else "intact"
    if (held := found.held) is None:
        return [*about, "-", "-", "-", "-", "-", state]
    numbers = (held.term, held.last.term, held.last.index, held.applied.index)
    return [*about, ",".join(held.membership.voters), *map(str, numbers), state]


def _as_json(found: Sequence[Found], choice: Choice, made: Recovered | None) -> str:
    document = {
        "directories": [_facts(each) for each in found],
        "chosen": choice.source.directory if choice.source is not None else None,
        "rejection": choice.refusal or None,
        "may_be_lost": list(choice.lost),
        "recovered": None
        if made is None
        else {
            "directory": made.found.directory,
            "node": made.identity.node,
            "instance_id": str(made.identity.incarnation),
            "cluster": made.identity.cluster,
        },
    }
    return json.dumps(document, indent=2) + "\n"


def _facts(found: Found) -> dict[str, object]:
    held = found.held
    facts: dict[str, object] = {
        "directory": found.directory,
        "node": found.node or None,
        # A string, as in ``admin status``: JavaScript and jq would lose digits of a 63-bit number.
        "instance_id": str(found.incarnation) if found.incarnation else None,
        "cluster": found.cluster or None,
        "corruption": found.damage or None,
    }
    if held is None:
        return facts | dict.fromkeys(("voters", "term", "last_term", "last_index", "applied_index"))
    return facts | {
        "voters": list(held.membership.voters),
        "term": held.term,
        "last_term": held.last.term,
        "last_index": held.last.index,
        "applied_index": held.applied.index,
    }


def _print(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


def _say(text: str, code: int) -> int:
    sys.stderr.write(f"durable-streams: {logs.escape(text)}\n")
    return code
