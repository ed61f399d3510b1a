"""``durable-streams postgres verify`` and ``setup``. ``postgres`` defines the options."""

import argparse
import asyncio
import dataclasses
import json
import sys
from collections.abc import Sequence
from functools import partial

from durable_streams_client.cli import common
from durable_streams_client.cli.output import format_table_lines, printable
from durable_streams_client.client import Client
from durable_streams_client.postgres import RowDifference, SyncConfig, repair, verify
from durable_streams_client.postgres.setup import plan_setup

_MAX_LISTED_ROWS = 50
_SETUP_HEADER = """\
-- Run these statements as a superuser. If one times out because a table is in use, run postgres setup again.
-- A new role also needs a password or another method of authentication.
SET lock_timeout = '500ms';
"""


def run_setup(config: SyncConfig, options: argparse.Namespace) -> int:
    """Print the statements that prepare the database, and return the exit code."""
    statements = asyncio.run(plan_setup(config, options.role))
    sys.stdout.write(_SETUP_HEADER + "".join(f"{statement};\n" for statement in statements))
    return common.EXIT_OK


def run_verify(config: SyncConfig, options: argparse.Namespace) -> int:
    """Compare the streams with the tables, repair them if the options say so, and return the exit code."""
    return common.run(partial(_verify, config), options)


async def _verify(config: SyncConfig, client: Client, options: argparse.Namespace) -> int:
    sys.stderr.write("comparing the streams with the tables\n")
    differences = await verify(client, config)
    if differences and options.repair:
        sys.stderr.write(f"rows that differ: {len(differences)}; waiting for the connector to repair them\n")
        await repair(client, config, {difference.type for difference in differences})
        differences = await verify(client, config)
    if options.output == "json":
        sys.stdout.write(json.dumps(list(map(dataclasses.asdict, differences)), indent=2) + "\n")
    else:
        sys.stdout.write(_format(differences))
    if not differences:
        return common.EXIT_OK
    advice = "the connector's log names the reasons" if options.repair else "pass --repair to correct the streams"
    return common.report_error(f"rows that differ: {len(differences)}; {advice}", common.EXIT_FAILED)


def _format(differences: Sequence[RowDifference]) -> str:
    if not differences:
        return "the streams equal the tables\n"
    rows = [(each.kind, each.type, each.key, each.stream or "-") for each in differences[:_MAX_LISTED_ROWS]]
    lines = format_table_lines([("DIFFERENCE", "TYPE", "KEY", "STREAM"), *(tuple(map(printable, row)) for row in rows)])
    return "".join(f"{line}\n" for line in lines)
