"""Consistent snapshots of the synced tables, written as the difference from the rows in the stream."""

import contextlib
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass

from msgspec.structs import replace
from psycopg import sql

from durable_streams_client.postgres.batching import TARGET_BATCH_BYTES, Batch
from durable_streams_client.postgres.catalog import Catalog, Table, read_catalog
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, CopyChannel, connect, connect_for_replication
from durable_streams_client.postgres.copy_text import parse_copy_rows
from durable_streams_client.postgres.encoding import RowEncoder, encode_delete
from durable_streams_client.postgres.pgoutput import Values
from durable_streams_client.postgres.position import MAX_POSITION_BYTES, Position, parse_lsn
from durable_streams_client.postgres.row_index import RowIndex, encode_synced_types
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.writer import StreamWriter

_START = b'{"headers":{"control":"snapshot-start"}}'
_END = b'{"headers":{"control":"snapshot-end"}}'


@dataclass(frozen=True, slots=True)
class Snapshot:
    """An open transaction that sees exactly the transactions that committed before ``lsn``."""

    connection: Connection
    lsn: int
    catalog: Catalog


@contextlib.asynccontextmanager
async def open_snapshot(config: SyncConfig, *, creates_slot: bool) -> AsyncIterator[Snapshot]:
    """Open a snapshot, either by creating the connector's slot or with a temporary one."""
    if creates_slot:
        slot: sql.Composable = sql.Identifier(config.slot_name)
    else:
        slot = sql.Identifier(f"durable_streams_snapshot_{secrets.token_hex(8)}") + sql.SQL(" TEMPORARY")
    # With row_security off, a policy that would hide rows raises an error. Replication does not apply policies.
    async with connect(config, {"row_security": "off", "lock_timeout": "0"}) as connection:
        async with connect_for_replication(config) as replication:
            create = sql.SQL("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput (SNAPSHOT 'export')").format(slot)
            _, lsn, name, _ = (await (await replication.execute(create)).fetchall())[0]
            await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
            await connection.execute(sql.SQL("SET TRANSACTION SNAPSHOT {}").format(name))
        catalog = await read_catalog(connection, config)
        # A table that is rewritten after the snapshot was taken looks empty in it.
        tables = sql.SQL(", ").join(table.target for table in catalog.tables)
        await connection.execute(sql.SQL("LOCK TABLE {} IN ACCESS SHARE MODE").format(tables))
        yield Snapshot(connection, parse_lsn(lsn), catalog)


class SnapshotCopier:
    """The writer of the events that turn the stream's rows into those of one snapshot."""

    def __init__(
        self, snapshot: Snapshot, source: str, writer: StreamWriter, max_append_bytes: int, status: SyncStatus
    ) -> None:
        self._snapshot, self._writer, self._status = snapshot, writer, status
        self._position = Position(source, snapshot.catalog.fingerprint, snapshot.lsn, is_snapshot=True)
        self._max_bytes = min(TARGET_BATCH_BYTES, max_append_bytes - MAX_POSITION_BYTES)
        self._events: list[bytes] = []
        self._bytes = 0

    async def run(self) -> None:
        """Write the events, and wait until they are acknowledged."""
        tables = self._snapshot.catalog.tables
        types = {table.config.event_type for table in tables}
        self._status.snapshot_estimated_rows = sum([await self._estimate_rows(table) for table in tables])
        with contextlib.closing(RowIndex()) as index:
            await index.load(self._writer.stream, self._writer.offset)
            # A table that is no longer synced stays in the record until its rows are deleted.
            owned_types = types.union(index.synced_types)
            await self._add([_START, encode_synced_types(owned_types)])
            for table in tables:
                await self._copy(table, index)
            for event_type in sorted(owned_types):
                for key in index.iter_keys(event_type):
                    await self._add([encode_delete(event_type, key)])
        await self._add([encode_synced_types(types), _END])
        await self._writer.write(Batch(self._events, replace(self._position, is_snapshot=False)))
        await self._writer.drain()

    async def _estimate_rows(self, table: Table) -> int:
        explain = sql.SQL("EXPLAIN (FORMAT JSON) SELECT FROM {}{}").format(table.target, table.where)
        ((plans,),) = await (await self._snapshot.connection.execute(explain)).fetchall()
        return int(plans[0]["Plan"]["Plan Rows"])

    async def _copy(self, table: Table, index: RowIndex) -> None:
        self._status.snapshot_table = table.config.name
        columns = table.select(table.columns)
        encoder = await table.build_encoder(self._snapshot.connection, columns)
        event_type = table.config.event_type
        has_rows = index.has_rows(event_type)
        names = sql.SQL(", ").join(sql.Identifier(column.name) for column in columns)
        channel = CopyChannel(self._snapshot.connection)
        await channel.start(sql.SQL("COPY (SELECT {} FROM {}{}) TO STDOUT").format(names, table.target, table.where))
        while lines := await channel.read():
            for row in parse_copy_rows(b"".join(lines)):
                await self._add(
                    diff_row(index, encoder, event_type, row) if has_rows else [encoder.encode("insert", row)]
                )
            self._status.snapshot_rows += len(lines)

    async def _add(self, events: list[bytes]) -> None:
        """Buffer events that must stay in one append."""
        size = sum(map(len, events)) + len(events)
        if self._events and self._bytes + size > self._max_bytes:
            await self._writer.write(Batch(self._events, self._position))
            self._events, self._bytes = [], 0
        self._events += events
        self._bytes += size


def diff_row(index: RowIndex, encoder: RowEncoder, event_type: str, row: Values) -> list[bytes]:
    """Remove a row from the index, and return the events that bring readers up to date with it."""
    insert = encoder.encode("insert", row)
    match index.pop(insert):
        case "missing":
            return [insert]
        case "equal":
            return []
        case "changed":
            return [encoder.encode("update", row)]
        case "has_extra_fields":  # Readers merge an update into the row, so only a deletion removes a field.
            return [encode_delete(event_type, encoder.key(row)), insert]
