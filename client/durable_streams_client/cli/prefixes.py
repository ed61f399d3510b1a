"""Commands for all streams under a prefix: usage, delete-prefix."""

import argparse
import json
import sys
from functools import partial

from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.output import ProgressBar, format_table_lines, print_lines
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.client import Client


def register(root: CommandParser) -> None:
    """Add the prefix commands."""
    root.add_command("usage", "count the streams and bytes under a prefix", _configure_usage)
    root.add_command("delete-prefix", "delete all streams under a prefix", _configure_delete)


def _add_arguments(parser: CommandParser) -> None:
    text = "a path prefix that ends with /"
    parser.add_argument("prefix", metavar="PREFIX", type=argtypes.path_prefix, nargs="?", default="", help=text)
    common.add_output_option(parser)


def _configure_usage(parser: CommandParser) -> None:
    _add_arguments(parser)
    description = "Count the streams and bytes under PREFIX, grouped by the next path segment."
    common.define_client_command(parser, _run, description, "examples:\n  durable-streams usage tenants/")


def _configure_delete(parser: CommandParser) -> None:
    _add_arguments(parser)
    parser.add_argument("--all", action="store_true", help="delete every stream; use it instead of PREFIX")
    parser.add_argument("--yes", action="store_true", help="confirm; without it, only show what would be deleted")
    description = "Delete all streams under PREFIX. After a failure, repeat the command to delete the rest."
    examples = "examples:\n  durable-streams delete-prefix tenants/alice/ --yes"
    common.define_client_command(parser, _delete, description, examples)


async def _delete(client: Client, options: argparse.Namespace) -> int:
    if options.all == bool(options.prefix):
        raise ValueError("specify either a non-empty PREFIX, or --all to delete every stream")
    await _run(client, options, is_deletion=options.yes)
    if not options.yes:
        sys.stderr.write("dry run: nothing was deleted; add --yes to delete these streams\n")
    return common.EXIT_OK if options.yes else common.EXIT_USAGE


async def _run(client: Client, options: argparse.Namespace, *, is_deletion: bool = False) -> int:
    operation = partial(client.delete_prefix, all_streams=options.all) if is_deletion else client.measure_prefix
    with ProgressBar(sys.stderr.isatty()) as progress:
        total = await operation(options.prefix, on_progress=lambda count: progress.show(None, f"{count:,} streams"))
        progress.clear()
    rows = [(group.prefix, group.streams, group.size_bytes, group.forked_streams) for group in total.groups]
    if options.output == "json":
        for row in rows:
            print_lines(json.dumps(dict(zip(("prefix", "streams", "sizeBytes", "forkedStreams"), row, strict=True))))
    else:
        rows.append(("deleted" if is_deletion else "total", total.streams, total.size_bytes, total.forked_streams))
        cells = [[str(cell) or "/" for cell in row] for row in rows]
        print_lines("\n".join(format_table_lines([("PREFIX", "STREAMS", "BYTES", "WITH FORKS"), *cells])))
    return common.EXIT_OK
