"""A comparison of the streams with the tables, which may run while the application and the connector write."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass
from typing import Literal

import psycopg

from durable_streams_client.client import Client
from durable_streams_client.errors import PostgresSyncError, PreflightError
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.catalog import Table, read_tables
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import connect
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import JSON
from durable_streams_client.postgres.position import parse_lsn
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_client.postgres.scan import TableScanner
from durable_streams_client.postgres.slots import read_slot_status
from durable_streams_client.postgres.source import WAL_END_QUERY
from durable_streams_client.postgres.tasks import SessionInterruptedError

_POLL_INTERVAL_S = 0.2
_CATCH_UP_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class RowDifference:
    """A row on which a table and its streams disagree.

    Attributes:
        type: The event type of the table.
        stream: The path of the stream. It is empty for an invalid row.
        key: The event key of the row.
        kind: ``missing`` if the stream lacks the row, ``extra`` if it should not have it, ``changed`` if the values
            differ, or ``invalid`` if the row cannot be read, encoded or routed.
    """

    type: str
    stream: str
    key: str
    kind: Literal["missing", "extra", "changed", "invalid"]


async def verify(client: Client, config: SyncConfig) -> list[RowDifference]:
    """Compare every synced row with the streams. Rows that the connector writes meanwhile are not reported.

    Args:
        client: The client of the cluster. It must be allowed to read the streams and the control stream.
        config: The configuration of the connector.

    Returns:
        The differences. If no connector is active, they include the changes that wait in the slot.

    Raises:
        PostgresSyncError: A table cannot be read, nothing was synced yet, or the connector lags by more than a minute.
        DurableStreamError: The cluster is unavailable or has rejected a read.
    """
    async with _open_control(client, config) as control:
        async with connect(config, {}) as connection:
            found = await read_tables(connection, config)
            problems = await preflight.check_tables(connection, found, {})
        if any(problems.values()):
            raise PreflightError([problem for each in problems.values() for problem in each])
        return [each for _, table in found if table for each in await _compare(client, config, control, table)]


async def repair(client: Client, config: SyncConfig, event_types: Collection[str]) -> None:
    """Ask the active connector for a snapshot of some tables, and wait until it has completed them.

    Raises:
        PostgresSyncError: No connector is active. The request is stored, and the next connector performs it.
    """
    while True:
        async with _open_control(client, config) as control:
            for event_type in event_types:
                control.set_repair(event_type, is_requested=True)
            with contextlib.suppress(SessionInterruptedError):  # The connector has appended in the meantime.
                await control.save()
                break

    async with _open_control(client, config) as control:
        if not await _wait_for_connector(config, control, lambda: control.repairs.isdisjoint(event_types)):
            raise PostgresSyncError("no connector is active; the next one that starts will perform the repair")


@contextlib.asynccontextmanager
async def _open_control(client: Client, config: SyncConfig) -> AsyncIterator[ControlStream]:
    control = ControlStream(client.stream(config.control_path, content_type=JSON))
    try:
        await control.load()
        if control.checkpoint is None:
            raise PostgresSyncError(f"no connector has synced {config.stream!r} yet; check the stream and the target")
        yield control
    except (psycopg.Error, SessionInterruptedError) as error:
        raise PostgresSyncError(f"cannot verify the streams: {' '.join(str(error).split())}") from None


async def _compare(client: Client, config: SyncConfig, control: ControlStream, table: Table) -> list[RowDifference]:
    preflight.warn_about_children(table)
    event_type = table.config.event_type
    state = control.tables.get(event_type)
    routes = [Route(template) for template in {table.template, *(state.routes if state else ())}]

    async def load(*, as_recent: bool) -> None:
        await control.load()
        paths = [path for path in control.streams if any(route.matches(path) for route in routes)]
        await index.load(client, paths, as_recent=as_recent)

    with contextlib.closing(RowIndex(event_type)) as index:
        await load(as_recent=False)
        async with TableScanner.open(config, table) as scanner:
            suspects = await _scan(scanner, index, event_type)
            cursor = await scanner.connection.execute(WAL_END_QUERY)
            lsn = parse_lsn((await cursor.fetchall())[0][0])
        suspects += (RowDifference(event_type, path, key, "extra") for path, key in index.iter_rows())
        if suspects:
            try:
                async with asyncio.timeout(_CATCH_UP_TIMEOUT_S):
                    await _wait_for_connector(config, control, lambda: _has_reached(control, lsn))
            except TimeoutError:
                raise PostgresSyncError("the connector lags by more than a minute; check its log") from None
            await load(as_recent=True)
        return [each for each in suspects if not index.is_recent(each.key)]


async def _scan(scanner: TableScanner, index: RowIndex, event_type: str) -> list[RowDifference]:
    encoder = scanner.encoder
    differences = list[RowDifference]()

    def add_invalid(key: str, _reason: str) -> None:
        differences.append(RowDifference(event_type, "", key, "invalid"))

    async for rows in scanner.iter_chunks(add_invalid):
        for row in rows:
            try:
                path, key, value = encoder.route(row), encoder.key(row), encoder.encode_value(row)
            except ValueError as error:
                add_invalid(encoder.describe(row), str(error))
                continue
            if path is not None and (kind := index.pop(path, key, value)) != "equal":
                differences.append(RowDifference(event_type, path, key, "missing" if kind == "missing" else "changed"))
    return differences


def _has_reached(control: ControlStream, lsn: int) -> bool:
    return control.checkpoint is not None and control.checkpoint.lsn >= lsn


async def _wait_for_connector(config: SyncConfig, control: ControlStream, is_done: Callable[[], bool]) -> bool:
    """Follow the control stream until ``is_done`` returns True. Return False if no connector is running."""
    absences = 0
    while not is_done():
        slot = await read_slot_status(config.dsn, config.slot_name)
        absences = 0 if slot.has_active_connector or slot.standbys else absences + 1
        if absences * _POLL_INTERVAL_S > 3:  # A connector releases its lock briefly between two sessions.
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)
        await control.load()
    return True
