"""One period in which a connector is the active one: the decision where to resume, and the tasks that run meanwhile."""

import asyncio
import contextlib
import logging

from msgspec.structs import replace

from durable_streams_client._internal.tasks import race
from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError, StreamNotFoundError
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.batching import RowChange
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.control import ControlStream, SlotCheckpoint, SourceState, find_gap
from durable_streams_client.postgres.encoding import JSON
from durable_streams_client.postgres.position import format_lsn
from durable_streams_client.postgres.replication import Replicator
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.snapshot import Snapshotter
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tables import TableTracker
from durable_streams_client.postgres.transactions import DecoderCache, TransactionAssembler
from durable_streams_client.postgres.writer import StreamWriter, check_writable

log = logging.getLogger(__name__)


class SyncSession:
    """The work of a connector that holds the lock. After a failure, a new session resumes from the stored state."""

    def __init__(self, client: Client, config: SyncConfig, source: Source, status: SyncStatus) -> None:
        self._client = client
        self._config = config
        self._source = source
        self._status = status
        self._control = ControlStream(client.stream(config.control_path, content_type=JSON))
        self._tables = TableTracker(source.connection, config, self._control, status)

    async def run(self) -> None:
        """Sync until something fails."""
        client = self._client
        config = self._config
        source = self._source
        status = self._status
        control = self._control
        tables = self._tables
        with contextlib.suppress(StreamNotFoundError):  # A later failure would leave a slot that retains WAL.
            check_writable(config.path, await client.stream(config.path).head())
        await control.load()
        await preflight.check_new_tables(source.connection, config, known_types=control.tables)
        # Epochs that start at the clock are not reused after the control stream is recreated or restored.
        await control.claim(await source.read_clock_ms())
        await source.terminate_stale_sessions()
        await tables.start()
        state = await source.read_state(tables.publication_oid)
        writer = StreamWriter(client, config, control, status, state.wal_lsn, tables.invalidate_stream)
        await self._find_checkpoint(state, writer)
        await source.announce_checkpoint(control.epoch)
        assembler = TransactionAssembler(client, config, control, tables, DecoderCache(source), writer, status)
        replicator = Replicator(config, source, control, assembler, writer, status, state.wal_lsn)
        snapshotter = Snapshotter(client, config, control, tables, replicator, assembler, writer, status)
        writer.write(config.path, RowChange(b""))  # This creates the main stream, or finds that it has lost its rows.
        await race(
            writer.run(), replicator.run(), snapshotter.run(), self._poll_database(), self._poll(replicator, writer)
        )

    async def _find_checkpoint(self, state: SourceState, writer: StreamWriter) -> None:
        """Store the checkpoint from which this session replicates, and invalidate the tables if it skips changes."""
        control = self._control
        checkpoint = self._control.checkpoint
        reason = find_gap(checkpoint, state)
        if checkpoint is None or reason is not None:
            for route in {table.stream: Route(table.stream) for table in self._config.tables if table.stream}.values():
                try:
                    await writer.discover(route.prefix, route.matches)
                except PermissionDeniedError as error:
                    log.warning(
                        "cannot search for streams of an earlier sync; if there are any, they may keep stale rows",
                        extra={"fields": {"prefix": route.prefix, "error": str(error)}},
                    )
            checkpoint = SlotCheckpoint(
                state.source, state.server_start, await self._source.replace_slot(), control.epoch
            )
        elif checkpoint.server_start != state.server_start:
            # A server that starts from a disk snapshot looks the same as one that was only restarted.
            reason = "PostgreSQL has restarted, possibly from a copy of its disk"
        if reason:
            for event_type in list(control.tables):
                self._tables.invalidate(event_type, reason)
        control.set_checkpoint(replace(checkpoint, server_start=state.server_start))
        await control.save()
        log.info("following changes", extra={"fields": {"lsn": format_lsn(checkpoint.lsn)}})

    async def _poll_database(self) -> None:
        while True:
            await asyncio.sleep(self._source.poll_interval_s)
            await preflight.check_synchronous_standbys(self._source.connection, self._config)
            await self._tables.refresh()
            self._tables.has_work.set()  # A snapshot that was postponed may now succeed.

    async def _poll(self, replicator: Replicator, writer: StreamWriter) -> None:
        while True:
            await asyncio.sleep(self._source.poll_interval_s)
            await replicator.confirm()
            await self._control.check()
            await writer.check_stream(self._config.path)
