"""The connector's side of the database: the lock that elects the active connector, and the slot."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from psycopg import sql

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect, connect_for_replication, worker_name
from durable_streams_client.postgres.control import ControlStream, SourceState
from durable_streams_client.postgres.position import parse_lsn
from durable_streams_client.postgres.slots import lock_key
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.streams.stream import Stream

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
_POLLS_TO_NOTICE_RESTORE = 3
"""The active connector checks its control stream at each poll. Five idle polls can reach the takeover timeout."""
_HAS_CHECKPOINT = "has checkpoint"
_HOLDER = """
WITH locks AS (
    SELECT pid, classid::bigint << 32 | objid::bigint AS key FROM pg_locks
    WHERE locktype = 'advisory' AND granted AND objsubid = 1
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
SELECT pid, array_agg(key),
    coalesce((SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots WHERE slot_name = %s), 0)::bigint
FROM locks GROUP BY pid HAVING bool_or(key = %s)
"""

log = logging.getLogger(__name__)


class _Holder(NamedTuple):
    """The control connection of the active connector, its advisory locks, and the position of its slot."""

    pid: int
    lock_keys: list[int]
    slot_lsn: int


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
    async def open(cls, config: SyncConfig, status: SyncStatus) -> AsyncIterator[Source]:
        """Open the control connection. Closing it releases the lock."""
        settings = {"idle_session_timeout": str(round(config.takeover_timeout_s * 1000))}
        async with connect(config, settings, application_name=config.slot_name) as connection:
            yield cls(connection, config, status)

    async def acquire_lock(self, control_stream: Stream) -> None:
        """Wait as a standby until no other connector is active.

        Raises:
            PostgresSyncError: The active connector has another configuration, whose rows a takeover would delete, or
                it writes to another cluster, which a takeover would leave stale.
        """
        await self._announce(self._config.fingerprint)
        checked_pid = None
        while not (await self._fetch("SELECT pg_try_advisory_lock(%s)", lock_key(self._name)))[0]:
            holder = await self._read_holder()
            if holder is not None and holder.pid != checked_pid:
                self._check_configuration(holder)
                if self._has_announced(holder, _HAS_CHECKPOINT):
                    await self._check_destination(holder, control_stream)
                    checked_pid = holder.pid
            if self._status.phase != "standby":
                log.info("another connector is active; waiting as a standby", extra={"fields": {"slot": self._name}})
                self._status.phase = "standby"
                self._status.acknowledged_lsn = 0
                self._status.behind_since_s = None
            await asyncio.sleep(self.poll_interval_s)
        self._status.phase = "connecting"

    async def announce_checkpoint(self, epoch: int) -> None:
        """Tell the standbys that the control stream has this session's epoch and checkpoint."""
        await self._announce(f"epoch {epoch}")
        await self._announce(_HAS_CHECKPOINT)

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

    def _check_configuration(self, holder: _Holder) -> None:
        if not self._has_announced(holder, self._config.fingerprint):
            raise PostgresSyncError(
                f"the active connector of slot {self._name} has other tables, columns, filters or streams; to "
                "change them, stop all connectors of this slot, and then start them with the new configuration"
            )

    async def _check_destination(self, holder: _Holder, control_stream: Stream) -> None:
        """Raise PostgresSyncError unless this connector's cluster has what the active connector has stored."""
        control = ControlStream(control_stream)
        await control.load()
        # A copy of the cluster can have the same epoch, but the slot advances beyond the copy's checkpoint.
        is_current = control.checkpoint is not None and control.checkpoint.lsn >= holder.slot_lsn
        if is_current and self._has_announced(holder, f"epoch {control.epoch}"):
            return
        # A takeover or a restore of this cluster causes a difference too, but it also ends the holder's session.
        await asyncio.sleep(_POLLS_TO_NOTICE_RESTORE * self.poll_interval_s)
        latest_holder = await self._read_holder()
        if latest_holder is not None and latest_holder.pid == holder.pid:
            raise PostgresSyncError(
                f"the active connector of slot {self._name} writes to another cluster; to sync to both clusters, "
                "give each its own `slot` setting (--slot), or to move the sync, stop the other connectors first"
            )

    async def _announce(self, fact: str) -> None:
        """Make a fact visible to the other connectors, as a shared lock that ends with this connection."""
        await self._fetch("SELECT pg_advisory_lock_shared(%s)", lock_key(f"{self._name} {fact}"))

    def _has_announced(self, holder: _Holder, fact: str) -> bool:
        return lock_key(f"{self._name} {fact}") in holder.lock_keys

    async def _read_holder(self) -> _Holder | None:
        row = await self._fetch(_HOLDER, self._name, lock_key(self._name))
        return _Holder(*row) if row else None

    async def _fetch(self, query: str, *parameters: object) -> tuple[Any, ...]:
        """Return the first row of a query, or an empty tuple."""
        return await (await self.connection.execute(query, parameters)).fetchone() or ()
