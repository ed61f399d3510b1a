"""Inspection and removal of a connector's replication slot and publication."""

import contextlib
import hashlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import psycopg
from psycopg import sql
from psycopg.rows import class_row

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.connection import Connection
from durable_streams_client.postgres.dsn import connect

_STATUS = """
WITH holder AS (
    SELECT pid FROM pg_locks
    WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = %(lock)s
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
SELECT name AS slot,
    CASE WHEN wal_status = 'lost' THEN 'lost' WHEN slot_name IS NULL THEN 'missing' WHEN active THEN 'active'
        ELSE 'inactive' END AS state,
    EXISTS (TABLE holder) AS has_active_connector,
    (SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
        AND application_name = name AND pid NOT IN (TABLE holder)) AS standbys,
    confirmed_flush_lsn::text AS position,
    (pg_current_wal_lsn() - confirmed_flush_lsn)::bigint AS lag_bytes,
    (pg_current_wal_lsn() - restart_lsn)::bigint AS retained_wal_bytes,
    safe_wal_size AS wal_headroom_bytes,
    p.oid IS NOT NULL AS has_publication,
    ARRAY(SELECT format('%%I.%%I', schemaname, tablename) FROM pg_publication_tables t WHERE t.pubname = name
        ORDER BY 1) AS tables
FROM (SELECT %(name)s::text AS name) requested
LEFT JOIN pg_replication_slots ON slot_name = name AND database = current_database() AND plugin = 'pgoutput'
LEFT JOIN pg_publication p ON pubname = name
"""


@dataclass(frozen=True, slots=True)
class SlotStatus:
    """The state of a sync as PostgreSQL sees it. Positions and sizes are None if the slot has none.

    Attributes:
        slot: The name of the slot and the publication.
        state: ``active`` if changes are being read, ``inactive``, ``missing``, or ``lost`` if WAL that the slot needs
            was removed.
        has_active_connector: Whether a connector holds the lock that makes it the active one.
        standbys: The number of connectors that wait for that lock.
        position: The LSN before which all changes are in the stream.
        lag_bytes: The amount of WAL after ``position``.
        retained_wal_bytes: The amount of WAL that the slot keeps on the server's disk.
        wal_headroom_bytes: How much more WAL the slot may retain, or None if ``max_slot_wal_keep_size`` is unlimited.
        has_publication: Whether the publication exists.
        tables: The published tables.
    """

    slot: str
    state: str
    has_active_connector: bool
    standbys: int
    position: str | None
    lag_bytes: int | None
    retained_wal_bytes: int | None
    wal_headroom_bytes: int | None
    has_publication: bool
    tables: list[str]

    @property
    def exists(self) -> bool:
        """Whether the slot or the publication exists."""
        return self.state != "missing" or self.has_publication


def lock_key(slot_name: str) -> int:
    """Return the key of the advisory lock that the active connector of a slot holds."""
    return int.from_bytes(hashlib.sha256(slot_name.encode()).digest()[:8]) >> 1


async def read_slot_status(dsn: str, slot_name: str) -> SlotStatus:
    """Return the state of a slot. Raises PostgresSyncError, or ValueError if the DSN is malformed."""
    async with _connect(dsn, "read") as connection:
        return await _read(connection, slot_name)


async def list_slots(dsn: str) -> list[str]:
    """Return the database's slots that connectors created under a default name."""
    async with _connect(dsn, "list") as connection:
        cursor = await connection.execute(
            "SELECT slot_name::text FROM pg_replication_slots "
            "WHERE database = current_database() AND starts_with(slot_name, 'durable_streams_') ORDER BY 1"
        )
        return [name for (name,) in await cursor.fetchall()]


async def drop_slot(dsn: str, slot_name: str) -> None:
    """Drop a slot and its publication, if they exist. The stream and the tables' replica identity are unchanged.

    Raises:
        PostgresSyncError: A connector is running, or PostgreSQL is unreachable or has rejected a statement.
        ValueError: The DSN is malformed.
    """
    async with _connect(dsn, "drop") as connection:
        # Holding the lock keeps a connector from starting between the two statements.
        cursor = await connection.execute("SELECT WHERE pg_try_advisory_lock(%s)", (lock_key(slot_name),))
        status = await _read(connection, slot_name)
        if not cursor.rowcount or status.standbys or status.state == "active":
            raise PostgresSyncError(f"replication slot {slot_name} is in use; stop all its connectors first")
        if status.state != "missing":
            await connection.execute("SELECT pg_drop_replication_slot(%s)", (slot_name,))
        await connection.execute(sql.SQL("DROP PUBLICATION IF EXISTS {}").format(sql.Identifier(slot_name)))


@contextlib.asynccontextmanager
async def _connect(dsn: str, verb: str) -> AsyncIterator[Connection]:
    try:
        async with await connect(dsn, client_encoding="UTF8") as connection:
            await connection.execute("SET lock_timeout = '500ms'")
            yield connection
    except psycopg.Error as error:
        raise PostgresSyncError(f"cannot {verb} the replication slot: {' '.join(str(error).split())}") from None


async def _read(connection: Connection, name: str) -> SlotStatus:
    cursor = connection.cursor(row_factory=class_row(SlotStatus))
    await cursor.execute(_STATUS, {"name": name, "lock": lock_key(name)})
    return (await cursor.fetchall())[0]
