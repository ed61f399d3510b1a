"""``durable-streams postgres``: the options of Postgres Sync. The help works without the ``[postgres]`` extra."""

import argparse
import re
import sys
from collections.abc import Mapping
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from durable_streams_client.cli import argtypes, common, path_types
from durable_streams_client.cli.output import printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.errors import PostgresSyncError
from durable_streams_common.parsing import split_address
from durable_streams_common.platforms import describe_linux_requirement
from durable_streams_common.text_files import read_text

if TYPE_CHECKING:
    from durable_streams_client.postgres import SyncConfig

DSN_ENV = "DURABLE_STREAMS_POSTGRES_DSN"

_CREDENTIALS = re.compile(r"postgres[a-z0-9+]*://|(^|[\s=])password\s*=", re.IGNORECASE)
_EPILOG = f"""\
examples:
  export {DSN_ENV}=postgresql://sync@db.example.com/app
  durable-streams postgres sync --table public.todos --table public.users --stream app/db
  durable-streams postgres sync --config postgres.toml --ops 127.0.0.1:4436
  durable-streams postgres setup --config postgres.toml --role sync
  durable-streams postgres verify --config postgres.toml --repair
  durable-streams postgres status --stream app/db
  durable-streams postgres drop --stream app/db --yes

{common.EXIT_CODES}
"""
_SYNC = """\
Copy PostgreSQL tables to streams as Durable State events, then append each committed change exactly once. The command
creates the streams, a publication and a replication slot, and sets REPLICA IDENTITY FULL on the tables. It retries
through outages and runs until SIGTERM, which exits with code 0. A second process with the same settings is a standby.
"""
_CONFIG_EXAMPLE = """\
config file:
  stream = "app/db"

  [[tables]]
  name = "public.todos"
  columns = ["id", "title", "done"]  # optional
  where = "NOT archived"             # optional
  stream = "org/{org_id}/db"         # optional: one stream per value of the column

"""
_SETUP = """\
Print the SQL with which an administrator prepares the database, so that the connector needs only the SELECT privilege
and the REPLICATION attribute. The command changes nothing.
"""
_VERIFY = """\
Compare the streams with the tables, and list the rows that differ. The application and the connector may keep running.
The exit code is 1 if a row differs.
"""
_STATUS = "Show the replication slot of a stream: its connectors, position, lag and retained WAL."
_DROP = """\
Drop the replication slot and the publication of a stream, so that PostgreSQL stops retaining WAL for it. The command
refuses while a connector is running. It keeps the stream and the tables; a later sync takes a new snapshot.
"""


def register(root: CommandParser) -> None:
    """Add the ``postgres`` commands."""
    root.add_command("postgres", "sync PostgreSQL tables to a stream", _configure)


def _configure(parser: CommandParser) -> None:
    parser.define(_handle_missing_action, "Sync PostgreSQL tables to a stream. Needs the [postgres] extra.", _EPILOG)
    sync = _add_action(parser, "sync", "copy tables to a stream and follow their changes", _SYNC)
    sync.epilog = _CONFIG_EXAMPLE + _EPILOG
    sync.add_argument(
        "--ops", metavar="HOST:PORT", type=_listen_address, help="serve /metrics, /livez and /readyz (default: off)"
    )
    sync.add_argument("--log-format", choices=("text", "json"), default="text", help="log format (default text)")
    sync.add_argument(
        "--log-level", choices=("debug", "info", "warning", "error"), default="info", help="log level (default info)"
    )
    common.add_connection_options(sync)
    setup = _add_action(parser, "setup", "print the SQL that prepares the database", _SETUP)
    setup.add_argument("--role", help="the role that will run the connector (default: the user of the DSN)")
    verify = _add_action(parser, "verify", "compare the streams with the tables, and repair them", _VERIFY)
    verify.add_argument("--repair", action="store_true", help="let the active connector correct the differences")
    common.add_output_option(verify)
    common.add_connection_options(verify)
    for action in (sync, setup, verify):
        action.add_argument(
            "--table",
            metavar="SCHEMA.TABLE",
            action="extend",
            nargs="+",
            default=[],
            help="a table to sync; repeatable",
        )
    common.add_output_option(_add_action(parser, "status", "show the slot, its connectors and the lag", _STATUS))
    drop = _add_action(parser, "drop", "drop the replication slot and the publication", _DROP)
    drop.add_argument("--yes", action="store_true", help="confirm; without it, only show what would be dropped")


def _add_action(group: CommandParser, name: str, summary: str, description: str) -> CommandParser:
    parser = group.add_command(name, summary)
    parser.define(partial(_handle, name), description, _EPILOG)
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--dsn",
        help=f"PostgreSQL URL or connection string (default {DSN_ENV}); ps can show a password in this flag",
    )
    source.add_argument("--dsn-file", metavar="FILE", type=path_types.local_path, help="read the DSN from this file")
    parser.add_argument("--stream", metavar="PATH", type=argtypes.stream_path, help="the main stream's path")
    parser.add_argument(
        "--slot",
        metavar="NAME",
        help="name of the replication slot and the publication (default: derived from --stream)",
    )
    parser.add_argument(
        "--config", metavar="FILE", type=path_types.local_path, help="TOML file with the settings; flags override it"
    )
    return parser


def _listen_address(text: str) -> tuple[str, int]:
    try:
        return split_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _handle_missing_action(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    """Replace argparse's error, which would quote the DSN in ``postgres --dsn DSN sync``."""
    if {"-h", "--help"}.isdisjoint(argv):
        parser.error(f"the action must come first: choose from {', '.join(parser.commands)}")
    parser.print_help()
    return common.EXIT_OK


def _handle(action: str, parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    options = _parse_arguments(parser, argv)
    if sys.platform == "win32":  # Its event loop can neither watch psycopg's sockets nor handle signals.
        return common.report_error(describe_linux_requirement(f"postgres {action}"), common.EXIT_USAGE)
    from durable_streams_client.cli import postgres_slot, postgres_sync, postgres_verify

    if action in ("sync", "verify"):
        common.resolve_connection(parser, options, environ)
    try:
        settings = _load_settings(options, environ)
        if action in ("status", "drop"):
            return postgres_slot.run(action, settings, options)
        run = {"sync": postgres_sync.run, "setup": postgres_verify.run_setup, "verify": postgres_verify.run_verify}
        return run[action](_build_config(settings, options), options)
    except PostgresSyncError as error:
        summary, *details = str(error).split("\n")
        code = common.report_error(summary, common.EXIT_FAILED)
        sys.stderr.writelines(f"{printable(line)}\n" for line in details)
        return code
    except OSError as error:
        return common.report_error(f"{error.filename}: {error.strerror}", common.EXIT_USAGE)
    except ValueError as error:
        return common.report_error(str(error), common.EXIT_USAGE)


def _parse_arguments(parser: CommandParser, argv: list[str]) -> argparse.Namespace:
    """Parse the arguments, without quoting in an error any that may be a misplaced part of the DSN."""
    advice = "pass the DSN as --dsn 'DSN', in quotes"
    for previous, argument in pairwise(["", *argv]):
        if _CREDENTIALS.search(argument) and previous != "--dsn" and not argument.startswith("--dsn="):
            parser.error(f"an argument looks like a misplaced DSN; {advice}")
    options, unknown = parser.parse_known_args(argv)
    if unknown:
        flags = [match[0] for argument in unknown if (match := re.match(r"--[a-z-]+", argument))]
        parser.error(f"unrecognized arguments: {' '.join(flags)}" if flags else f"unexpected argument; {advice}")
    return options


def _load_settings(options: argparse.Namespace, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments of ``SyncConfig``: flags override the environment, which overrides the file."""
    from durable_streams_client.postgres import config_file, dsn

    settings: dict[str, Any] = {}
    if options.config:
        text = read_text(options.config)
        try:
            settings = config_file.parse_config(text)
        except ValueError as error:
            raise ValueError(f"{options.config}: {error}") from None
    if options.dsn_file:
        options.dsn = read_text(options.dsn_file).strip()
        if not options.dsn:
            raise ValueError(f"{options.dsn_file}: the file is empty; expected a DSN")
    overrides = {"dsn": options.dsn or environ.get(DSN_ENV, "").strip(), "stream": options.stream, "slot": options.slot}
    settings |= {name: value for name, value in overrides.items() if value}
    if "dsn" not in settings:
        raise ValueError(f"no database given: pass --dsn or --dsn-file, or set {DSN_ENV}")
    dsn.parse(settings["dsn"])
    return settings


def _build_config(settings: Mapping[str, Any], options: argparse.Namespace) -> SyncConfig:
    """Return the connector's configuration. Raises ValueError if a setting is missing or invalid."""
    from durable_streams_client.postgres import SyncConfig, TableConfig

    if "stream" not in settings:
        raise ValueError("no stream given: pass --stream PATH, or set stream in the config file")
    if options.table and "tables" in settings:
        raise ValueError(f"--table conflicts with the tables in {options.config}; list them in one place")
    if any("," in name and '"' not in name for name in options.table):
        raise ValueError("--table does not take a comma-separated list; repeat it: --table A --table B")
    tables = settings.get("tables") or [TableConfig(name) for name in options.table]
    if not tables:
        raise ValueError("no table given: pass --table SCHEMA.TABLE, or add [[tables]] to the config file")
    arguments: dict[str, Any] = {**settings, "tables": tables}
    return SyncConfig(**arguments)
