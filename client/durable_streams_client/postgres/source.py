"""The connector's side of the database: the lock that elects the active connector, and the slot."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

from psycopg import sql

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect, connect_for_replication, worker_name
from durable_streams_client.postgres.control import SourceState
from durable_streams_client.postgres.position import parse_lsn
from durable_streams_client.postgres.slots import lock_key
from durable_streams_client.postgres.status import SyncStatus

WAL_END_QUERY = """
SELECT lsn::text, CASE WHEN mod(lsn - '0/0', current_setting('wal_block_size')::int) = 0
    AND pg_current_wal_insert_lsn() - lsn > 40 THEN pg_current_xact_id() END
FROM pg_current_wal_flush_lsn() lsn
"""
"""The query for the flushed end of the WAL.

A flush that ends with a page can cut a record, and replication cannot reach that position until the next flush. An idle
server delays it by 15 seconds, so the query then commits an empty transaction. A page header has at most 40 bytes.
"""
_REQUEST_FLUSH = """
SELECT lsn::text, pg_current_xact_id() FROM pg_current_wal_insert_lsn() lsn WHERE lsn - pg_current_wal_flush_lsn() > 40
"""
_FLUSH_POLL_INTERVAL_S = 0.02
_SLOT_PATIENCE_S = 2.0
_HOLDER_HAS_LOCK = """
WITH locks AS (
    SELECT pid, classid::bigint << 32 | objid::bigint AS key FROM pg_locks
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
SELECT bool_or(key = %s) FROM locks WHERE pid IN (SELECT pid FROM locks WHERE key = %s)
"""

log = logging.getLogger(__name__)


class Source:
    """The control connection, which holds the advisory lock.

    PostgreSQL closes the connection when it has been idle for the takeover timeout. Everything destructive uses it, so
    a connector that has lost the lock cannot harm its successor.

    Attributes:
        poll_interval_s: The time between two polls of the lock or the catalog.
    """

    def __init__(self, connection: Connection, config: SyncConfig, status: SyncStatus) -> None:
        self.connection = connection
        self._config = config
        self._status = status
        self._name = config.slot_name
        self.poll_interval_s = min(1.0, config.takeover_timeout_s / 5)

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, config: SyncConfig, status: SyncStatus) -> AsyncIterator["Source"]:
        """Open the control connection. Closing it releases the lock."""
        settings = {"idle_session_timeout": str(round(config.takeover_timeout_s * 1000))}
        async with connect(config, settings, application_name=config.slot_name) as connection:
            yield cls(connection, config, status)

    async def acquire_lock(self) -> None:
        """Wait as a standby until no other connector is active.

        Raises:
            PostgresSyncError: The active connector has another configuration, whose rows a takeover would delete.
        """
        # Each connector announces its configuration with a shared lock.
        key = lock_key(self._name)
        config_key = lock_key(f"{self._name} {self._config.fingerprint}")
        await self._fetch("SELECT pg_advisory_lock_shared(%s)", config_key)
        while not (await self._fetch("SELECT pg_try_advisory_lock(%s)", key))[0]:
            if (await self._fetch(_HOLDER_HAS_LOCK, config_key, key))[0] is False:
                raise PostgresSyncError(
                    f"the active connector of slot {self._name} has other tables, columns, filters or streams; to "
                    "change them, stop all connectors of this slot, and then start them with the new configuration"
                )
            if self._status.phase != "standby":
                log.info("another connector is active; waiting as a standby", extra={"fields": {"slot": self._name}})
                self._status.phase = "standby"
                self._status.acknowledged_lsn = 0
                self._status.behind_since_s = None
            await asyncio.sleep(self.poll_interval_s)
        self._status.phase = "connecting"

    async def keep_lock(self) -> None:
        """Keep the connection from being idle, forever."""
        while True:
            await self.read_wal_lsn()
            await asyncio.sleep(self.poll_interval_s)

    async def read_wal_lsn(self) -> int:
        """Return the end of the WAL that the server has flushed."""
        return parse_lsn((await self._fetch(WAL_END_QUERY))[0])

    async def flush_wal(self) -> None:
        """Wait until the server has flushed all commits so far, including asynchronous ones."""
        if row := await self._fetch(_REQUEST_FLUSH):
            while await self.read_wal_lsn() < parse_lsn(row[0]):  # noqa: ASYNC110
                await asyncio.sleep(_FLUSH_POLL_INTERVAL_S)

    async def read_clock_ms(self) -> int:
        """Return the server's Unix time in milliseconds."""
        return int((await self._fetch("SELECT extract(epoch FROM clock_timestamp()) * 1000"))[0])

    async def terminate_stale_sessions(self) -> None:
        """End the replication sessions that are left, such as those of a paused connector."""
        await self.connection.execute(
            """
            SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity
            WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename = session_user AND (
                application_name = %(worker)s AND backend_type = 'walsender'
                OR pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name = %(name)s::name))
            """,
            {"name": self._name, "worker": worker_name(self._name)},
        )

    async def read_state(self, publication_oid: int) -> SourceState:
        """Return the identity of the source and the state of the slot."""
        async with connect_for_replication(self._config) as replication:
            system_id, timeline, wal_lsn, _ = (await (await replication.execute("IDENTIFY_SYSTEM")).fetchall())[0]
        server_start, slot_lsn = await self._fetch(
            "SELECT pg_postmaster_start_time()::text, (SELECT confirmed_flush_lsn::text FROM pg_replication_slots "
            "WHERE slot_name = %s AND wal_status <> 'lost')",
            self._name,
        )
        source = f"{system_id}/{timeline}/{publication_oid}"
        return SourceState(source, server_start, parse_lsn(wal_lsn), parse_lsn(slot_lsn) if slot_lsn else None)

    async def replace_slot(self) -> int:
        """Drop the slot if it exists, create it, and return the position at which its changes begin."""
        await self._fetch(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", self._name
        )
        create = sql.SQL("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput (SNAPSHOT 'nothing')")
        problem = "PostgreSQL creates the slot only after all open transactions on the server have ended"
        timer = asyncio.get_running_loop().call_later(_SLOT_PATIENCE_S, self._status.report, "slot", problem)
        try:
            async with connect_for_replication(self._config) as replication:
                ((_, lsn, _, _),) = await (
                    await replication.execute(create.format(sql.Identifier(self._name)))
                ).fetchall()
        finally:
            timer.cancel()
        self._status.report("slot", None)
        return parse_lsn(lsn)

    async def _fetch(self, query: str, *parameters: object) -> tuple[Any, ...]:
        """Return the first row of a query, or an empty tuple."""
        return await (await self.connection.execute(query, parameters)).fetchone() or ()
