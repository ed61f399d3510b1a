"""The replication loop, which turns the slot's transactions into appends and advances the slot."""

import asyncio
import contextlib
import logging
import struct
from datetime import UTC, datetime
from typing import NamedTuple

import psycopg
from psycopg import sql

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.postgres.batching import TransactionBatcher
from durable_streams_client.postgres.catalog import Catalog
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import CopyChannel, connect_for_replication
from durable_streams_client.postgres.encoding import RowEncoder, encode_delete
from durable_streams_client.postgres.pgoutput import (
    UNCHANGED,
    Begin,
    Commit,
    Delete,
    Insert,
    Relation,
    Truncate,
    Update,
    Values,
    parse_message,
)
from durable_streams_client.postgres.position import IdleMark, Position, format_lsn
from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tasks import race
from durable_streams_client.postgres.writer import StreamWriter

# The messages are specified in the chapter "Streaming Replication Protocol" of the PostgreSQL manual.
_KEEPALIVE = ord("k")
_XLOG_HEADER_BYTES = 25
_unpack_keepalive = struct.Struct("!xQ8x?").unpack
_pack_status = struct.Struct("!cQQQq?").pack
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)

log = logging.getLogger(__name__)


class ChangeEncoder(NamedTuple):
    """The encoder for the changes of one table. ``indexes`` selects the synced columns, or is None for all."""

    event_type: str
    rows: RowEncoder
    indexes: list[int] | None

    def encode(self, change: Insert | Update | Delete, txid: str) -> list[bytes]:
        """Return the events of a change. Raises ValueError if PostgreSQL has omitted a value that they need."""
        if isinstance(change, Delete):
            return [encode_delete(self.event_type, self.rows.key(self._select(change.old)), txid)]
        new = self._select(change.new)
        if UNCHANGED in new:
            raise ValueError(f"a change of {self.event_type} lacks an unchanged TOAST value")
        if isinstance(change, Insert):
            return [self.rows.encode("insert", new, txid)]
        return self.rows.encode_update(change.old and self._select(change.old), new, txid)

    def _select(self, values: Values) -> Values:
        return values if self.indexes is None else [values[index] for index in self.indexes]


class Replicator:
    """One replication session.

    Without ``until_lsn``, it runs until the tables need a snapshot. With it, it catches up to the position of that
    snapshot, and omits the changes that it cannot encode, because the snapshot repairs their rows.
    """

    def __init__(
        self,
        config: SyncConfig,
        source: Source,
        writer: StreamWriter,
        status: SyncStatus,
        catalog: Catalog,
        start: Position,
        until_lsn: int | None = None,
    ) -> None:
        self._config, self._source, self._writer, self._status = config, source, writer, status
        self._start, self._until_lsn = start, until_lsn
        self._tables = {table.oid: table for table in catalog.tables}
        self._encoders: dict[int, ChangeEncoder] = {}
        self._batcher = TransactionBatcher(start, config.max_append_bytes)
        self._txid = ""
        """The ID of the current transaction, or empty between transactions."""
        self._received_lsn = start.lsn
        """Every transaction that committed before this position has been passed to the batcher."""
        self._may_send = asyncio.Event()

    async def run(self) -> None:
        """Replicate. On return, every append is acknowledged."""
        command = sql.SQL("START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names {})").format(
            sql.Identifier(self._config.slot_name), sql.SQL(format_lsn(self._start.lsn)), self._config.slot_name
        )
        self._writer.on_idle = self._may_send.set
        async with connect_for_replication(self._config) as connection:
            channel = CopyChannel(connection)
            await channel.start(command)
            await race(
                self._receive(channel),
                self._send_when_idle(),
                self._confirm_until_catalog_changes(channel),
                self._advance_when_idle(),
            )
        await self._writer.drain()

    async def _receive(self, channel: CopyChannel) -> None:
        while frames := await channel.read():
            for frame in frames:
                if frame[0] == _KEEPALIVE:
                    sent_lsn, wants_reply = _unpack_keepalive(frame)
                    if not self._txid:
                        self._received_lsn = max(self._received_lsn, sent_lsn)
                    if wants_reply:
                        self._send_status(channel, wants_reply=False)
                    can_continue = True
                else:
                    can_continue = await self._handle(frame[_XLOG_HEADER_BYTES:])
                if not can_continue or (self._until_lsn is not None and self._received_lsn >= self._until_lsn):
                    await self._flush()
                    return
                if self._batcher.ready:
                    await self._send_ready()
            self._may_send.set()
        raise psycopg.OperationalError("the server has ended replication")

    async def _handle(self, payload: bytes) -> bool:
        """Process one ``pgoutput`` message. Return False if a snapshot must come before the next one."""
        message = parse_message(payload)
        if isinstance(message, (Update, Insert, Delete)):
            if not self._batcher.skip_written_change():
                encoder = self._encoders.get(message.oid)
                try:
                    events = encoder.encode(message, self._txid) if encoder else []
                except ValueError as error:
                    if self._until_lsn is None:
                        log.warning("cannot encode a change", extra={"fields": {"error": str(error)}})
                        return False
                    events = []
                self._batcher.add(events)
        elif isinstance(message, Begin):
            self._txid = str(message.xid)
            self._received_lsn = max(self._received_lsn, message.final_lsn)
            self._batcher.begin(message.final_lsn, message.commit_time_s)
        elif isinstance(message, Commit):
            self._txid, self._received_lsn = "", message.end_lsn
            self._batcher.commit(message.end_lsn)
        elif isinstance(message, Relation):
            return await self._define(message)
        elif isinstance(message, Truncate) and not self._batcher.skip_written_change():
            await self._truncate(message)
        return True

    async def _define(self, relation: Relation) -> bool:
        """Prepare for the changes of a table. Return False if the table differs from the last snapshot."""
        self._encoders.pop(relation.oid, None)
        table = self._tables.get(relation.oid)
        if table is None:
            # A partition is announced too, although its changes arrive under its root. An unknown one may be dropped
            # before the next poll of the catalog, and then only a snapshot deletes its rows.
            is_known = any(relation.oid in root.partition_oids for root in self._tables.values())
            return is_known or self._until_lsn is not None
        published = [(column.name, column.type_oid) for column in relation.columns]
        if self._until_lsn is None and published != [(column.name, column.type_oid) for column in table.columns]:
            return False
        columns = table.select(relation.columns)
        if set(table.key_columns) <= {column.name for column in columns}:
            indexes = None if table.config.columns is None else list(map(relation.columns.index, columns))
            rows = await table.build_encoder(self._source.connection, columns)
            self._encoders[relation.oid] = ChangeEncoder(table.config.event_type, rows, indexes)
        return True

    async def _truncate(self, truncate: Truncate) -> None:
        """Delete each row that readers have. After a restart in between, only the remaining rows are found."""
        types = [self._tables[oid].config.event_type for oid in truncate.oids if oid in self._tables]
        if types:
            await self._flush()
            with contextlib.closing(RowIndex(types)) as index:
                await index.load(self._writer.stream, self._writer.offset)
                index.apply(self._batcher.open_events)
                for event_type in types:
                    for key in index.iter_keys(event_type):
                        self._batcher.add([encode_delete(event_type, key, self._txid)], ends_change=False)
                        await self._send_ready()
        self._batcher.add([])  # The TRUNCATE message itself counts as one change in the position.

    async def _flush(self) -> None:
        """Send the complete transactions, and wait until they are acknowledged."""
        self._batcher.seal()
        await self._send_ready()
        await self._writer.drain()

    async def _send_ready(self) -> None:
        while self._batcher.ready:
            await self._writer.write(self._batcher.ready.popleft())

    async def _send_when_idle(self) -> None:
        """Send a partial batch whenever none is in flight, so that batches grow with the load and not with a timer."""
        while True:
            await self._may_send.wait()
            self._may_send.clear()
            if self._writer.is_idle:
                self._batcher.seal()
                await self._send_ready()

    async def _confirm_until_catalog_changes(self, channel: CopyChannel) -> None:
        """Confirm the acknowledged position, even under backpressure. Return if the catalog has changed."""
        while self._until_lsn is not None or self._source.catalog.matches(self._start.fingerprint):
            self._send_status(channel, wants_reply=True)
            oldest_s = self._writer.oldest_commit_time_s or self._batcher.oldest_commit_time_s
            self._status.lag_s = max(0.0, datetime.now(UTC).timestamp() - oldest_s) if oldest_s else 0.0
            await asyncio.sleep(self._source.poll_interval_s)

    def _send_status(self, channel: CopyChannel, *, wants_reply: bool) -> None:
        lsn = self._status.acknowledged_lsn = self._writer.covered_lsn
        now_us = round((datetime.now(UTC) - _POSTGRES_EPOCH).total_seconds() * 1e6)
        channel.send(_pack_status(b"r", max(lsn, self._received_lsn), lsn, lsn, now_us, wants_reply))

    async def _advance_when_idle(self) -> None:
        """While nothing is appended, let the slot pass the WAL of other tables, and check that the stream is intact."""
        writer = self._writer
        while True:
            position = writer.position
            await asyncio.sleep(self._source.poll_interval_s)
            if position is None or position != writer.position:
                continue
            try:
                head = await writer.check_stream()
                is_drained = writer.is_idle and self._batcher.oldest_commit_time_s is None and not self._txid
                # While catching up, omitted changes make a part of the WAL look idle.
                is_idle = is_drained and position == writer.position and self._until_lsn is None
                if is_idle and self._received_lsn > writer.covered_lsn:
                    await writer.mark_idle(IdleMark(position, self._received_lsn), head)
            except DurableStreamError as error:
                if not (error.retryable or error.maybe_applied):
                    raise
