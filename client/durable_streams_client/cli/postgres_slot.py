"""``durable-streams postgres status`` and ``drop``. ``postgres`` defines the options."""

import argparse
import asyncio
import dataclasses
import json
import sys
from collections.abc import Mapping
from typing import Any

from durable_streams_client.cli import common
from durable_streams_client.cli.output import format_table_lines, printable
from durable_streams_client.postgres.config import default_slot_name
from durable_streams_client.postgres.slots import SlotStatus, drop_slot, list_slots, read_slot_status


def run(action: str, settings: Mapping[str, Any], options: argparse.Namespace) -> int:
    """Perform the action and return the exit code. Raises ValueError if a setting is missing."""
    if "slot" not in settings and "stream" not in settings:
        raise ValueError("no stream given: pass --stream, --slot or --config")
    slot = settings.get("slot") or default_slot_name(settings["stream"])
    return asyncio.run(_run(action, settings["dsn"], slot, options))


async def _run(action: str, dsn: str, slot: str, options: argparse.Namespace) -> int:
    status = await read_slot_status(dsn, slot)
    if not status.exists:
        others = await list_slots(dsn)
        advice = f"pass --slot with one of: {', '.join(others)}" if others else "check the database in the DSN"
        return common.report_error(
            f"this database has no replication slot or publication named {slot}; use the --stream or --slot that "
            f"postgres sync used, or {advice}",
            common.EXIT_NOT_FOUND,
        )
    if action == "status":
        is_json = options.output == "json"
        sys.stdout.write(json.dumps(dataclasses.asdict(status), indent=2) + "\n" if is_json else _format(status))
        return common.EXIT_OK
    if not options.yes:
        sys.stdout.write(_format(status))
        return common.report_error("nothing was dropped; pass --yes to drop this slot", common.EXIT_USAGE)
    await drop_slot(dsn, slot)
    sys.stdout.write(f"dropped replication slot and publication {slot}\n")
    if status.tables:
        sys.stdout.write(
            f"REPLICA IDENTITY FULL remains on {printable(', '.join(status.tables))}. If no other publication needs "
            "it, run: ALTER TABLE ... REPLICA IDENTITY DEFAULT;\n"
        )
    return common.EXIT_OK


def _format(status: SlotStatus) -> str:
    state = status.state
    if state in ("lost", "missing"):
        state += "; the connector takes a new snapshot"
    retained = _format_size(status.retained_wal_bytes)
    if status.wal_headroom_bytes is not None:
        retained += f"; the slot is lost after {_format_size(status.wal_headroom_bytes)} more"
    elif status.retained_wal_bytes is not None:
        retained += "; max_slot_wal_keep_size sets no limit"
    rows = [
        ("slot", status.slot),
        ("state", state),
        ("connectors", f"{status.has_active_connector:d} active, {status.standbys} standby"),
        ("position", status.position or "-"),
        ("lag", _format_size(status.lag_bytes)),
        ("retained WAL", retained),
        ("tables", ", ".join(status.tables) or "-"),
    ]
    return "\n".join(format_table_lines(rows)) + "\n"


def _format_size(size: int | None) -> str:
    return "-" if size is None else f"{size / 1e6:.1f} MB"
