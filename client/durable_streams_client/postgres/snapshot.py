"""Snapshots of single tables, which run concurrently with replication and write only the differences.

Replication writes whole rows. A row that it writes during a snapshot is therefore right, and the snapshot skips it.
Every other row has not changed since the start, so it does not matter when the scan reads it. The method is similar to
that of Andreakis and Papapanagiotou, "DBLog: A Watermark Based Change-Data-Capture Framework" (2020).

An incomplete change is the exception: its row may stay wrong, so it requests another snapshot. See ``identity``.
"""

import asyncio
import contextlib
import logging
from functools import partial

import psycopg
from msgspec.structs import replace

from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError
from durable_streams_client.postgres.batching import RowChange
from durable_streams_client.postgres.catalog import Table
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import RowEncoder, encode_delete, encode_write
from durable_streams_client.postgres.identity import RepairPause
from durable_streams_client.postgres.pgoutput import Values
from durable_streams_client.postgres.replication import Replicator
from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_client.postgres.scan import TableScanner
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tables import TableTracker
from durable_streams_client.postgres.tasks import for_each
from durable_streams_client.postgres.transactions import TransactionAssembler
from durable_streams_client.postgres.writer import MAX_BUFFERED_BYTES, StreamWriter
from durable_streams_client.transport.clock import loop_time

_MAX_QUEUED_BYTES = MAX_BUFFERED_BYTES // 2
"""A snapshot leaves the rest of the writer's buffer to replication."""
_WRITER_POLL_INTERVAL_S = 0.05
_WRITER_POLLS = 40
_WRITERS = """
SELECT virtualtransaction, pid FROM pg_locks
WHERE relation = ANY(%s::oid[]) AND mode = 'RowExclusiveLock' AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""

log = logging.getLogger(__name__)


class _PostponedError(Exception):
    """The snapshot of a table cannot be completed now. The message, if any, is a problem to report."""


class Snapshotter:
    """The task that takes a snapshot of each table that needs one, one table at a time."""

    def __init__(
        self,
        client: Client,
        config: SyncConfig,
        control: ControlStream,
        tables: TableTracker,
        replicator: Replicator,
        assembler: TransactionAssembler,
        writer: StreamWriter,
        status: SyncStatus,
    ) -> None:
        self._client = client
        self._config = config
        self._control = control
        self._status = status
        self._tables = tables
        self._replicator = replicator
        self._assembler = assembler
        self._writer = writer
        self._type = ""
        self._generation = 0
        """The event type of the current snapshot, and its generation at the start."""
        self._pauses: dict[str, RepairPause] = {}

    async def run(self) -> None:
        """Take snapshots until the session ends."""
        while True:
            self._tables.has_work.clear()
            for event_type in [*self._control.tables]:
                if self._is_due(event_type):
                    await self._try_snapshot(event_type)
            self._status.phase = "streaming"
            self._replicator.may_start.set()
            await self._tables.has_work.wait()

    def _is_due(self, event_type: str) -> bool:
        state = self._control.tables[event_type]
        if not state.needs_snapshot:
            return False
        table = self._tables.ready.get(event_type)
        if table is None:
            return state.version is None
        pause = self._pauses.get(event_type)
        return pause is None or not pause.applies(table, self._tables.generations[event_type], loop_time())

    async def _try_snapshot(self, event_type: str) -> None:
        status = self._status
        problem = None
        status.phase = "snapshot"
        status.snapshot_table = event_type
        status.snapshot_rows = status.snapshot_estimated_rows = 0
        try:
            await self._snapshot(event_type)
        except _PostponedError as error:
            problem = str(error) or None
        except PermissionDeniedError as error:
            problem = f"cannot read a stream that may have rows of the table: {error}"
        except psycopg.Error as error:  # If the control connection has failed too, its own task ends the session.
            problem = f"cannot read the table: {error.diag.message_primary or error}"
        status.report(f"snapshot of {event_type}", problem)

    async def _snapshot(self, event_type: str) -> None:
        await self._tables.refresh()
        self._type = event_type
        self._generation = self._tables.generations[event_type]
        table = self._tables.ready.get(event_type)
        if (table.version if table else None) != self._control.tables[event_type].version:
            raise _PostponedError
        if table is not None:
            # A row that was written before a type changed is replicated in the old form. It must not count as recent.
            async with connect(self._config, {}) as connection:
                await _wait_for_writers(connection, table)
        has_mutable_types = table is not None and any(each.labels or each.fields for each in table.attributes)
        await self._replicator.catch_up(includes_unflushed=has_mutable_types)
        self._check_generation()
        log.info("starting a snapshot", extra={"fields": {"type": event_type}})
        start_s = loop_time()
        covered_requests = self._tables.repair_requests[event_type]
        with contextlib.closing(RowIndex(event_type)) as index, self._assembler.record_changes(index):
            await self._writer.drain()
            await index.load(self._client, self._control.find_streams(event_type))
            if table is not None:
                await self._copy(table, index)
                # If the table was replaced or altered during the scan, rows that still exist may appear to be gone.
                await self._tables.refresh()
                await self._replicator.catch_up()
            await self._remove_stale_rows(index)
        await self._replicator.acknowledge()
        await self._finish(table, covered_requests)
        if table is not None and self._tables.repair_requests[event_type]:
            self._pauses[event_type] = RepairPause.after_snapshot(table, self._generation, start_s, loop_time())

    async def _copy(self, table: Table, index: RowIndex) -> None:
        async with TableScanner.open(self._config, table) as scanner:
            await _wait_for_writers(scanner.connection, table)
            self._status.snapshot_estimated_rows = await scanner.estimate_rows()
            async for rows in scanner.iter_chunks(partial(self._status.report_skipped_row, self._type)):
                # Without this, readers could see a row before the replicated changes that lead up to it.
                await self._replicator.catch_up()
                await self._writer.wait_for_space(_MAX_QUEUED_BYTES)
                self._check_generation()
                for row in rows:
                    self._copy_row(scanner.encoder, row, index)
                self._status.snapshot_rows += len(rows)

    def _copy_row(self, encoder: RowEncoder, row: Values, index: RowIndex) -> None:
        try:
            path = encoder.route(row)
            key = encoder.key(row)
            value = encoder.encode_value(row)
        except ValueError as error:
            self._status.report_skipped_row(self._type, encoder.describe(row), str(error))
            return
        if path is None or index.is_recent(key):
            return
        match index.pop(path, key, value):
            case "missing":
                self._writer.write(path, RowChange(encode_write("insert", self._type, key, value)))
            case "changed":
                self._writer.write(path, RowChange(encode_write("update", self._type, key, value)))
            case "has_extra_fields":
                self._replace_row(path, key, value)
            case "equal":
                pass

    async def _remove_stale_rows(self, index: RowIndex) -> None:
        for count, (path, key, value) in enumerate(index.iter_stale_rows(), 1):
            self._check_generation()
            self._replace_row(path, key, value)
            if count % 1_000 == 0:
                await asyncio.sleep(0)
                await self._writer.wait_for_space(_MAX_QUEUED_BYTES)

    def _replace_row(self, path: str, key: str, value: bytes | None) -> None:
        """Delete a row, and insert ``value`` if there is one. Readers merge updates, so those cannot remove a field."""
        data = encode_delete(self._type, key)
        if value is not None:
            data += b"," + encode_write("insert", self._type, key, value)
        self._writer.write(path, RowChange(data))

    async def _finish(self, table: Table | None, covered_requests: int) -> None:
        event_type = self._type
        control = self._control
        self._check_generation()
        if control.tables[event_type].needs_compaction:
            if self._config.compact:
                await for_each(control.find_streams(event_type), self._writer.request_compaction)
            log.warning(
                "excluded columns and rows remain in the history of the streams until those are compacted",
                extra={"fields": {"type": event_type, "compaction_requested": self._config.compact}},
            )
            self._check_generation()
        # The stored flag must stay set for a later request, or a restart would lose that repair.
        has_later_request = self._tables.repair_requests[event_type] > covered_requests
        state = replace(control.tables[event_type], needs_snapshot=has_later_request)
        if control.find_streams(event_type, has_gap=True):
            control.set_table(event_type, state)  # The snapshot that repairs a suspended stream needs the old routes.
        elif table is not None:
            control.set_table(event_type, replace(state, routes=(table.template,), needs_compaction=False))
        else:
            control.set_table(event_type, None)
        if event_type in control.repairs:
            control.set_repair(event_type, is_requested=False)
        await control.save()
        self._status.snapshots += 1
        log.info("snapshot complete", extra={"fields": {"type": event_type, "rows": self._status.snapshot_rows}})

    def _check_generation(self) -> None:
        if self._tables.generations[self._type] != self._generation:
            raise _PostponedError


async def _wait_for_writers(connection: Connection, table: Table) -> None:
    """Wait for the transactions that are writing to a table now.

    Such a transaction may have been replicated although it is not visible yet, or it may have changed rows before the
    table was published. Either way, the scan must see its rows.
    """
    oids = [member.oid for member in table.members]
    writers = set(await (await connection.execute(_WRITERS, (oids,))).fetchall())
    for _ in range(_WRITER_POLLS):
        if not writers:
            return
        await asyncio.sleep(_WRITER_POLL_INTERVAL_S)
        writers &= set(await (await connection.execute(_WRITERS, (oids,))).fetchall())
    if writers:
        pids = ", ".join(sorted({str(pid or "a prepared transaction") for _, pid in writers}))
        raise _PostponedError(f"waiting for open transactions that have written to the table (process IDs: {pids})")
