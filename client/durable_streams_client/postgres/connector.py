"""The connector: retries, the election of the active instance, and the choice between snapshot and replication."""

import asyncio
import logging

import psycopg
from msgspec.structs import replace

from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    PostgresSyncError,
    ProducerFencedError,
    RetentionGoneError,
    SequenceGapError,
    StreamDeletedError,
    StreamNotFoundError,
    TooLargeError,
)
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.position import Position, find_gap, format_lsn
from durable_streams_client.postgres.replication import Replicator
from durable_streams_client.postgres.snapshot import SnapshotCopier, open_snapshot
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tasks import race
from durable_streams_client.postgres.writer import StreamWriter

_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S = 0.1, 5.0
_TRANSIENT_ERRORS = (
    psycopg.OperationalError,
    # Concurrent DDL. If the problem persists, the next preflight or catalog read reports it.
    psycopg.errors.DuplicateObject,
    psycopg.errors.UndefinedColumn,
    psycopg.errors.UndefinedObject,
    psycopg.errors.UndefinedTable,
    # Another connector has taken over, or the stream was deleted, restored or compacted.
    ProducerFencedError,
    RetentionGoneError,
    SequenceGapError,
    StreamNotFoundError,
)

log = logging.getLogger(__name__)


class PostgresConnector:
    """A connector that copies PostgreSQL tables to a stream, and then appends their changes once each, in commit order.

    It creates the stream, a publication and a replication slot, and sets ``REPLICA IDENTITY FULL`` on the tables. Of
    several connectors with the same configuration, one is active and the others are standbys.
    """

    def __init__(self, client: Client, config: SyncConfig) -> None:
        """Create a connector. It connects when ``run`` is called.

        Args:
            client: The client of the cluster. It must be allowed to create, read and append to the stream.
            config: The database, the tables and the stream.
        """
        self._client, self._config = client, config
        self.status = SyncStatus()
        """The live progress and statistics."""

    async def run(self) -> None:
        """Sync until the task is cancelled, and retry through outages of PostgreSQL and the cluster.

        The slot remains after the connector stops, and retains WAL until a connector resumes or the slot is dropped.

        Raises:
            PreflightError: The server, the role or a table is not ready. The message names the fix.
            PostgresSyncError: A table can no longer be synced, or PostgreSQL has rejected a statement.
            DurableStreamError: The cluster has rejected a request permanently, for example for a closed stream.
        """
        delay_s = _MIN_RETRY_DELAY_S
        try:
            while True:
                self.status.phase = "connecting"
                try:
                    await self._run_session()
                except TooLargeError as error:
                    raise PostgresSyncError(
                        f"cannot append to {self._config.stream!r}: {error}; the server's max-append-bytes must be at "
                        f"least max_append_bytes ({self._config.max_append_bytes}) and the size of the largest row"
                    ) from None
                except (psycopg.Error, DurableStreamError) as error:
                    if not _is_transient(error):
                        if isinstance(error, DurableStreamError):
                            raise
                        raise PostgresSyncError(f"PostgreSQL has rejected a statement: {error}") from None
                    self.status.last_error = " ".join(str(error).split())
                if self.status.phase in ("streaming", "standby"):
                    delay_s = _MIN_RETRY_DELAY_S
                self.status.phase = "connecting"
                self.status.reconnects += 1
                fields = {"error": self.status.last_error, "delay_s": delay_s}
                log.warning("sync interrupted; reconnecting", extra={"fields": fields})
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, _MAX_RETRY_DELAY_S)
        finally:
            self.status.phase = "stopped"

    async def _run_session(self) -> None:
        """Become the active connector, and sync until something fails."""
        await preflight.check(self._config)
        async with Source.open(self._config, self.status) as source:
            await source.acquire_lock()
            # Epochs that start at the clock are not reused after the stream is recreated or restored.
            stream = self._client.stream(self._config.stream, content_type="application/json")
            writer = StreamWriter(stream, await source.read_clock_ms(), self.status)
            try:
                await race(self._sync(source, writer), source.monitor(), writer.raise_failure())
            finally:
                writer.abort()

    async def _sync(self, source: Source, writer: StreamWriter) -> None:
        await writer.claim()
        needs_snapshot = False
        while True:
            await source.terminate_stale_sessions()
            position, catalog = writer.position, await source.refresh_catalog()
            needs_snapshot = needs_snapshot or position is None or not catalog.matches(position.fingerprint)
            if needs_snapshot:
                await source.publish()
            state = await source.read_state()
            if position is None:
                await self._snapshot(source, writer, state.source, "the stream has no position")
            elif gap := find_gap(position, writer.idle_mark, state):
                await self._snapshot(source, writer, state.source, gap)
            elif needs_snapshot:
                resume_from = position if await source.has_free_slot() else None
                await self._snapshot(source, writer, state.source, "the tables have changed", resume_from)
            else:
                log.info("following changes", extra={"fields": {"lsn": format_lsn(position.lsn)}})
                self.status.phase = "streaming"
                await Replicator(self._config, source, writer, self.status, catalog, position).run()
                needs_snapshot = True
                continue
            needs_snapshot = False

    async def _snapshot(
        self, source: Source, writer: StreamWriter, source_id: str, reason: str, resume_from: Position | None = None
    ) -> None:
        """Take a snapshot. With ``resume_from``, keep the slot and first replicate the transactions before it."""
        config, status = self._config, self.status
        log.info("starting a snapshot", extra={"fields": {"reason": reason}})
        status.phase, status.snapshot_table = "snapshot", ""
        status.snapshot_rows = status.snapshot_estimated_rows = 0
        if resume_from is None:
            await source.drop_slot()
        async with open_snapshot(config, creates_slot=resume_from is None) as snapshot:
            if (await source.refresh_catalog()).fingerprint != snapshot.catalog.fingerprint:
                raise psycopg.OperationalError("a table was altered while the snapshot was starting")
            if resume_from is not None:
                start = replace(resume_from, fingerprint="")
                await Replicator(config, source, writer, status, snapshot.catalog, start, snapshot.lsn).run()
            await SnapshotCopier(snapshot, source_id, writer, config.max_append_bytes, status).run()
        status.snapshots += 1
        log.info("snapshot complete", extra={"fields": {"rows": status.snapshot_rows}})


def _is_transient(error: Exception) -> bool:
    if isinstance(error, DurableStreamError) and (error.retryable or error.maybe_applied):
        return True
    return isinstance(error, _TRANSIENT_ERRORS) and not isinstance(error, StreamDeletedError)
