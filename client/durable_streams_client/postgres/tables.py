"""The state of the synced tables during a session: which can be replicated, and which need a snapshot."""

import asyncio
import contextlib
import logging
from collections import Counter

import psycopg
from msgspec.structs import replace

from durable_streams_client.errors import PreflightError
from durable_streams_client.errors import PreflightProblem as Problem
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.catalog import Table, read_tables
from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connection import Connection
from durable_streams_client.postgres.control import ControlStream, TableState
from durable_streams_client.postgres.position import parse_lsn
from durable_streams_client.postgres.publication import Publication
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tasks import SessionInterruptedError

_EMPTY_LSN = """
SELECT pg_current_wal_insert_lsn()::text FROM unnest(%s::oid[]) oid
HAVING bool_and(pg_relation_size(oid) IS NOT DISTINCT FROM 0)
"""
_HIDDEN_BY_ANCESTOR = Problem(
    "the table is a partition, and the publication sends its changes under the partitioned table",
    "sync the partitioned table instead, or let the publication list only the synced tables",
)
_LOCKED = Problem(
    "another session holds a lock on the table, so the connector cannot prepare it yet",
    "wait; the connector tries again every second",
)

log = logging.getLogger(__name__)


class TableTracker:
    """The tracker of the tables' definitions. A problem with one table suspends only that table.

    Attributes:
        by_oid: The tables whose changes are replicated.
        ready: The tables of which a snapshot can be taken, by event type.
        generations: The number of times that each event type has been invalidated in this session.
        repair_requests: The number of transactions with incomplete changes of each event type in this session.
        has_work: Set whenever a snapshot may have become due.
        publication_oid: The OID of the publication, once it is known.
    """

    def __init__(self, connection: Connection, config: SyncConfig, control: ControlStream, status: SyncStatus) -> None:
        self._connection = connection
        self._config = config
        self._control = control
        self._status = status
        self._publication = Publication(connection, config.slot_name)
        self._lock = asyncio.Lock()
        self.by_oid: dict[int, Table] = {}
        self.ready: dict[str, Table] = {}
        self.generations: Counter[str] = Counter()
        self.repair_requests: Counter[str] = Counter()
        self.has_work = asyncio.Event()
        self.publication_oid = 0

    async def start(self) -> None:
        """Create the publication, and compare the tables with the state that the last session has stored.

        Raises:
            PreflightError: The publication, or a table that has never been synced, has a problem.
        """
        publication = self._publication
        control = self._control
        if problems := await publication.execute([*publication.plan_options(await publication.read_state([]))]):
            raise PreflightError(problems)
        self.publication_oid = (await publication.read_state([])).oid
        configured = {table.event_type for table in self._config.tables}
        for event_type, state in [*control.tables.items()]:
            if event_type not in configured:
                log.warning("deleting the rows of a table that is no longer synced", extra=_fields(event_type))
                control.set_table(event_type, TableState(None, state.routes, needs_compaction=True))
        for event_type in [*control.repairs]:
            self.invalidate(event_type, "a repair was requested")
            if event_type not in control.tables:  # Otherwise, the snapshot removes the request when it is complete.
                control.set_repair(event_type, is_requested=False)
        await self._correct_publication(
            [table for _, table in await read_tables(self._connection, self._config) if table]
        )
        await self.refresh(is_first=True)

    def invalidate(self, event_type: str, reason: str) -> None:
        """Record that a table needs a snapshot, and make the one in progress obsolete."""
        if event_type in self._control.tables:
            self._require_snapshot(event_type, reason)
            self.generations[event_type] += 1
            self.has_work.set()

    def request_repair(self, event_type: str) -> None:
        """Record that a table needs a snapshot that starts after now, but let the one in progress finish."""
        self._require_snapshot(event_type, "a change lacks values, because the replica identity is not FULL")
        self.repair_requests[event_type] += 1

    def invalidate_stream(self, path: str) -> None:
        """Invalidate the tables that may have rows in a stream."""
        for event_type, state in [*self._control.tables.items()]:
            if any(Route(template).matches(path) for template in state.routes):
                self.invalidate(event_type, f"stream {path} lacks changes")

    async def refresh(self, *, is_first: bool = False) -> None:
        """Read the catalog, correct the publication and the replica identities, and invalidate changed tables."""
        async with self._lock:
            found, problems = await self._inspect()
            new_types = problems.keys() - self._control.tables.keys()
            if is_first and (fatal := [each for name in new_types for each in problems[name] if each is not _LOCKED]):
                raise PreflightError(fatal)
            usable = {config.event_type: table for config, table in found if table and not problems[config.event_type]}
            await self._update(usable, problems)

    def _require_snapshot(self, event_type: str, reason: str) -> None:
        state = self._control.tables[event_type]
        if not state.needs_snapshot:
            log.info("a table needs a snapshot", extra=_fields(event_type, reason=reason))
            self._control.set_table(event_type, replace(state, needs_snapshot=True))
            self.has_work.set()

    async def _inspect(self) -> tuple[list[tuple[TableConfig, Table | None]], dict[str, list[Problem]]]:
        """Prepare the tables, and return their resulting definitions and their problems."""
        while True:
            found = await read_tables(self._connection, self._config)
            has_changed, failures = await self._correct_publication([table for _, table in found if table])
            problems = await preflight.check_tables(self._connection, found, self.by_oid)
            for config, table in found:
                if table is not None:
                    has_changed |= await self._prepare(table, problems[config.event_type], failures)
            result = await read_tables(self._connection, self._config) if has_changed else found
            # A concurrent migration makes the checks obsolete.
            if [_get_shape(table) for _, table in result] == [_get_shape(table) for _, table in found]:
                return result, problems

    async def _correct_publication(self, tables: list[Table]) -> tuple[bool, list[Problem]]:
        """Correct the options, and remove tables that are not synced. Return whether it tried, and the failures."""
        state = await self._publication.read_state(tables)
        if state.oid != self.publication_oid:
            raise SessionInterruptedError("the publication was dropped")
        for name in state.extra_tables:  # If this fails, their changes are ignored.
            with contextlib.suppress(psycopg.errors.LockNotAvailable):
                await self._publication.execute([self._publication.plan_removal(name)])
        return not state.has_options, await self._publication.execute([*self._publication.plan_options(state)])

    async def _prepare(self, table: Table, problems: list[Problem], failures: list[Problem]) -> bool:
        """Publish a table, or add the reasons that prevent it to ``problems``. Return whether it ran a statement."""
        publication = self._publication
        statements = []
        problems += failures
        if table.has_published_ancestor:
            problems.append(_HIDDEN_BY_ANCESTOR)
        try:
            if table.is_listed and preflight.find_virtual_columns(table):
                # PostgreSQL rejects the application's updates for as long as such a table is published.
                problems += await publication.execute([publication.plan_removal(table.name)])
            elif table.is_listed and not table.key and not any(preflight.check_identity(table)):
                # PostgreSQL also rejects updates to a published partition that has no replica identity at all.
                problems += await publication.execute([*publication.plan_identity(table)])
            elif not problems and self.by_oid.get(table.oid) != table:
                statements = await publication.plan_table(table)
                problems += await publication.execute(statements)
        except psycopg.errors.LockNotAvailable:
            known = self._control.tables.get(table.config.event_type)
            if statements or not (known and known.version and known.version.definition == table.version.definition):
                problems.append(_LOCKED)
        if problems or statements:
            return bool(statements)
        # Without a full identity, replication continues, and snapshots repair the incomplete changes.
        statements = [*publication.plan_identity(table)]
        try:
            obstacles = await publication.execute(statements)
        except psycopg.errors.LockNotAvailable:
            obstacles = [_LOCKED]
        self._report(f"replica identity of {table.config.name}", obstacles)
        return bool(statements)

    async def _update(self, usable: dict[str, Table], problems: dict[str, list[Problem]]) -> None:
        for config in self._config.tables:
            self._report(f"table {config.name}", problems[config.event_type])
            if table := usable.get(config.event_type):
                preflight.warn_about_children(table, self.by_oid.get(table.oid))
                await self._compare(table)
            else:
                self.invalidate(config.event_type, "the table is suspended")
        # Once changes of a table are ignored, a restart must not find that the table needs no snapshot.
        await self._control.save()
        self.by_oid = {table.oid: table for table in usable.values()}
        self.ready = usable

    async def _compare(self, table: Table) -> None:
        """Store the version of a table, and invalidate it if its rows may have changed."""
        event_type = table.config.event_type
        version = table.version
        old = self._control.tables.get(event_type, TableState(None, ())).version
        is_intact = old is not None and version.preserves_rows_of(old)
        new_partitions = [each.oid for each in table.members[1:] if old and each.version not in old.partitions]
        empty_lsn = await self._find_empty_lsn(new_partitions) if is_intact and new_partitions else None
        if not is_intact or (new_partitions and empty_lsn is None):
            self.invalidate(event_type, "the definition has changed")
        state = self._control.tables.get(event_type, TableState(None, ()))
        state = replace(state, partitions_lsn=empty_lsn or state.partitions_lsn)
        if old is not None and not old.selection <= version.selection:
            state = replace(state, needs_compaction=True)
        routes = tuple(dict.fromkeys([*state.routes, table.template]))
        self._control.set_table(event_type, replace(state, version=version, routes=routes))

    async def _find_empty_lsn(self, oids: list[int]) -> int | None:
        """Return the current WAL position if all the given partitions are empty."""
        try:
            row = await (await self._connection.execute(_EMPTY_LSN, (oids,))).fetchone()
        except psycopg.errors.LockNotAvailable:
            return None
        return parse_lsn(row[0]) if row else None

    def _report(self, subject: str, problems: list[Problem]) -> None:
        self._status.report(subject, "; ".join(f"{each.description} (fix: {each.fix})" for each in problems) or None)


def _get_shape(table: Table | None) -> object:
    """Return the properties of a table that the connector's own statements do not change."""
    return table and (table.oid, table.key, table.attributes)


def _fields(event_type: str, **fields: str) -> dict[str, dict[str, str]]:
    return {"fields": {"type": event_type, **fields}}
