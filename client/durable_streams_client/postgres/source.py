"""The connector's side of the database: the lock that elects the active connector, the publication and the slot."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

import psycopg
from psycopg import sql

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.catalog import Catalog, read_catalog
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect, connect_for_replication, worker_name
from durable_streams_client.postgres.position import SourceState, parse_lsn
from durable_streams_client.postgres.slots import lock_key
from durable_streams_client.postgres.status import SyncStatus

_LOCK_TIMEOUT = "2s"
"""The longest that DDL waits for a table lock. The application's queries queue up after it meanwhile."""
_PUBLICATION_OPTIONS = sql.SQL("(publish = 'insert, update, delete, truncate', publish_via_partition_root = true)")

log = logging.getLogger(__name__)


class Source:
    """The control connection, which holds the advisory lock.

    PostgreSQL closes the connection when it has been idle for the takeover timeout. Everything destructive uses it, so
    a connector that has lost the lock cannot harm its successor.

    Attributes:
        catalog: The most recently read catalog. Set by ``refresh_catalog``.
        poll_interval_s: The time between two polls of the lock or the catalog.
    """

    catalog: Catalog

    def __init__(self, connection: Connection, config: SyncConfig, status: SyncStatus) -> None:
        self.connection, self._config, self._status = connection, config, status
        self._name = config.slot_name
        self.poll_interval_s = min(1.0, config.takeover_timeout_s / 5)

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, config: SyncConfig, status: SyncStatus) -> AsyncIterator["Source"]:
        """Open the control connection. Closing it releases the lock."""
        settings = {
            "idle_session_timeout": str(round(config.takeover_timeout_s * 1000)),
            "lock_timeout": _LOCK_TIMEOUT,
            "jit": "off",
        }
        async with connect(config, settings, application_name=config.slot_name) as connection:
            yield cls(connection, config, status)

    async def acquire_lock(self) -> None:
        """Wait as a standby until no other connector is active."""
        while not (await self._fetch("SELECT pg_try_advisory_lock(%s)", lock_key(self._name)))[0]:
            if self._status.phase != "standby":
                log.info("another connector is active; waiting as a standby", extra={"fields": {"slot": self._name}})
                self._status.phase, self._status.acknowledged_lsn, self._status.lag_s = "standby", 0, 0.0
            await asyncio.sleep(self.poll_interval_s)
        self._status.phase = "connecting"

    async def monitor(self) -> None:
        """Poll the catalog and the end of the WAL forever, which also keeps the lock."""
        while True:
            await self.refresh_catalog()
            self._status.server_lsn = parse_lsn((await self._fetch("SELECT pg_current_wal_flush_lsn()::text"))[0])
            await asyncio.sleep(self.poll_interval_s)

    async def refresh_catalog(self) -> Catalog:
        """Read the catalog, and store it in ``catalog``."""
        self.catalog = await read_catalog(self.connection, self._config)
        return self.catalog

    async def read_clock_ms(self) -> int:
        """Return the server's Unix time in milliseconds."""
        return int((await self._fetch("SELECT extract(epoch FROM clock_timestamp()) * 1000"))[0])

    async def terminate_stale_sessions(self) -> None:
        """End the snapshot and replication sessions that are left, such as those of a paused connector."""
        await self.connection.execute(
            """
            SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity
            WHERE datname = current_database() AND pid <> pg_backend_pid() AND (
                application_name = %(worker)s AND usename = session_user
                OR pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name = %(name)s::name))
            """,
            {"name": self._name, "worker": worker_name(self._name)},
        )

    async def read_state(self) -> SourceState:
        """Return the identity of the source and the state of the slot."""
        async with connect_for_replication(self._config) as replication:
            system_id, timeline, wal_lsn, _ = (await (await replication.execute("IDENTIFY_SYSTEM")).fetchall())[0]
        slot = await self._fetch(
            "SELECT database = current_database() AND plugin = 'pgoutput', wal_status, confirmed_flush_lsn::text "
            "FROM pg_replication_slots WHERE slot_name = %s",
            self._name,
        )
        if slot and not slot[0]:
            raise PostgresSyncError(
                f"replication slot {self._name} belongs to another database or plugin; drop it, or set another slot"
            )
        slot_lsn = parse_lsn(slot[2]) if slot and slot[1] != "lost" and slot[2] else None
        return SourceState(f"{system_id}/{timeline}/{await self._find_publication()}", parse_lsn(wal_lsn), slot_lsn)

    async def publish(self) -> None:
        """Set ``REPLICA IDENTITY FULL`` where it is missing, and make the publication match the configuration."""
        catalog = await self.refresh_catalog()
        # The identity comes first: a row filter on columns outside of it makes the application's updates fail.
        for schema, name in catalog.without_full_identity:
            log.info("setting REPLICA IDENTITY FULL", extra={"fields": {"table": f"{schema}.{name}"}})
            await self.connection.execute(
                sql.SQL("ALTER TABLE ONLY {} REPLICA IDENTITY FULL").format(sql.Identifier(schema, name))
            )
        tables = sql.SQL(", ").join(table.target + table.where for table in catalog.tables)
        if await self._find_publication() is None:
            statement = sql.SQL("CREATE PUBLICATION {0} FOR TABLE {1} WITH {2}")
        else:
            statement = sql.SQL("ALTER PUBLICATION {0} SET {2}; ALTER PUBLICATION {0} SET TABLE {1}")
        try:
            await self.connection.execute(statement.format(sql.Identifier(self._name), tables, _PUBLICATION_OPTIONS))
        except psycopg.OperationalError:
            raise
        except psycopg.Error as error:
            raise PostgresSyncError(f"cannot publish the tables; check their row filters: {error}") from None

    async def drop_slot(self) -> None:
        """Drop the slot if it exists."""
        await self._fetch(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", self._name
        )

    async def has_free_slot(self) -> bool:
        """Return whether the server allows another replication slot."""
        query = "SELECT count(*) < current_setting('max_replication_slots')::int FROM pg_replication_slots"
        return bool((await self._fetch(query))[0])

    async def _find_publication(self) -> int | None:
        row = await self._fetch("SELECT oid FROM pg_publication WHERE pubname = %s", self._name)
        return row[0] if row else None

    async def _fetch(self, query: str, *parameters: object) -> tuple[Any, ...]:
        """Return the first row of a query, or an empty tuple."""
        return await (await self.connection.execute(query, parameters)).fetchone() or ()
