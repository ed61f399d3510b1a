"""The replication loop, which routes the slot's transactions to the streams and advances the slot."""

import asyncio
import contextlib
import struct
from collections import deque
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import chain, pairwise
from typing import NamedTuple

import psycopg
from msgspec.structs import replace
from psycopg import sql

from durable_streams_client._internal.tasks import race
from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError
from durable_streams_client.postgres.batching import RowChange, TransactionBuffer
from durable_streams_client.postgres.catalog import Table
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import CopyChannel, connect_for_replication, disable_conversion
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import IncompleteChangeError, RowEncoder, encode_delete
from durable_streams_client.postgres.pgoutput import (
    Begin,
    Commit,
    Delete,
    Insert,
    Relation,
    Truncate,
    Update,
    parse_message,
)
from durable_streams_client.postgres.position import format_lsn
from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus, get_unix_time_s
from durable_streams_client.postgres.tables import TableTracker
from durable_streams_client.postgres.tasks import SessionInterruptedError
from durable_streams_client.postgres.writer import StreamWriter

# The messages are specified in the chapter "Streaming Replication Protocol" of the PostgreSQL manual.
_KEEPALIVE = ord("k")
_XLOG_HEADER_BYTES = 25
_unpack_keepalive = struct.Struct("!xQ8x?").unpack
_pack_status = struct.Struct("!cQQQq?").pack
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)

_OUTAGES = ("08", "40", "53", "55", "57", "58")
"""The classes of SQLSTATE codes that describe the state of the server, and not the change that it is decoding."""
_ACKNOWLEDGE_INTERVAL_S = 0.1
_CATCH_UP_POLL_INTERVAL_S = 0.005
_MAX_START_DELAY_S = 1.0
_END = RowChange(b"")


class _Decoder(NamedTuple):
    """The encoder for a table's changes (None if they lack a necessary column), and whether they match the catalog."""

    table: Table
    encoder: RowEncoder | None
    is_exact: bool


class Replicator:
    """The replication of one session, which starts at the checkpoint in the control stream.

    Attributes:
        may_start: Set to start replication. It otherwise waits for a second, so that readers of a small database get
            the existing rows before any change.
    """

    def __init__(
        self,
        client: Client,
        config: SyncConfig,
        source: Source,
        control: ControlStream,
        tables: TableTracker,
        writer: StreamWriter,
        status: SyncStatus,
        wal_lsn: int,
    ) -> None:
        """Create the replicator. ``wal_lsn`` is the end of the WAL at the start of the session."""
        assert control.checkpoint is not None
        self._client = client
        self._config = config
        self._source = source
        self._control = control
        self._tables = tables
        self._writer = writer
        self._status = status
        self._wal_lsn = wal_lsn
        self.may_start = asyncio.Event()
        self._channel: CopyChannel | None = None
        self._received_lsn = control.checkpoint.lsn
        """The writer has got every transaction that committed before this position."""
        self._relations: dict[int, Relation] = {}
        self._last_table: Table | None = None
        self._decoders: dict[int, _Decoder] = {}
        self._transaction = TransactionBuffer()
        self._txid = ""
        self._commit_lsn = 0
        self._change_number = 0
        """The current transaction. Its ID is empty between transactions."""
        self._inexact_types: set[str] = set()
        """The event types whose rows the current transaction may leave wrong."""
        self._index: RowIndex | None = None
        self._transactions = 0
        self._first_commit_time_s: float | None = None
        """The number of transactions since the start of the last acknowledgement, and the time of the first one."""
        self._wal_ends: deque[tuple[int, float]] = deque()
        """The polled ends of the WAL that are not acknowledged, each with the Unix time of the poll."""

    async def run(self) -> None:
        """Replicate until the session ends."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MAX_START_DELAY_S):
                await self.may_start.wait()
        command = sql.SQL("START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names {})").format(
            sql.Identifier(self._config.slot_name), sql.SQL(format_lsn(self._received_lsn)), self._config.slot_name
        )
        async with connect_for_replication(self._config) as connection:
            codec = await disable_conversion(connection)
            channel = CopyChannel(connection)
            await channel.start(command)
            self._channel = channel
            try:
                await race(self._receive(channel, codec), self._send_heartbeats(), self._acknowledge_continuously())
            except psycopg.Error as error:
                if "output plugin" in (error.diag.context or "") and not (error.sqlstate or "").startswith(_OUTAGES):
                    await self._abandon_slot(error)
                raise
            finally:
                self._channel = None
                self._transaction.clear()

    async def catch_up(self, *, includes_unflushed: bool = False) -> None:
        """Wait until the writer has got every flushed transaction, and optionally the asynchronous commits too."""
        if includes_unflushed:
            await self._source.flush_wal()
        lsn = await self._source.read_wal_lsn()
        while self._received_lsn < lsn:
            self.may_start.set()
            self._send_status(wants_reply=True)
            await asyncio.sleep(_CATCH_UP_POLL_INTERVAL_S)

    @contextlib.contextmanager
    def record_changes(self, index: RowIndex) -> Iterator[None]:
        """Record the changes that are passed to the writer as recent changes in ``index``."""
        self._index = index
        try:
            yield
        finally:
            self._index = None

    async def acknowledge(self) -> None:
        """Wait until the received transactions are in the streams, and advance the checkpoint in memory."""
        lsn = self._received_lsn
        transactions = self._transactions
        self._transactions = 0
        await self._writer.drain()
        control = self._control
        assert control.checkpoint is not None
        if lsn >= control.checkpoint.lsn:
            # All genuine positions of earlier sessions precede the end of the WAL at the start of this one.
            min_epoch = control.epoch if lsn >= self._wal_lsn else control.checkpoint.min_epoch
            control.set_checkpoint(replace(control.checkpoint, lsn=lsn, min_epoch=min_epoch))
            self._status.acknowledged_lsn = lsn
        self._status.transactions += transactions

    async def confirm(self) -> None:
        """Store the checkpoint, let the slot advance to it, and sample the end of the WAL for the lag."""
        self._status.server_lsn = await self._source.read_wal_lsn()
        self._wal_ends.append((self._status.server_lsn, get_unix_time_s()))
        self._status.behind_since_s = self._status.behind_since_s or self._wal_ends[0][1]
        assert self._control.checkpoint is not None
        lsn = self._control.checkpoint.lsn
        await self._control.save()
        self._send_status(flushed_lsn=lsn)

    async def _abandon_slot(self, error: psycopg.Error) -> None:
        """Make the next session replace the slot, which would fail on the same change forever, such as in a filter."""
        assert self._control.checkpoint is not None
        self._control.set_checkpoint(replace(self._control.checkpoint, source=""))
        await self._control.save()
        raise SessionInterruptedError(
            f"PostgreSQL cannot decode a change, so a snapshot replaces the changes in the slot; check that the row "
            f"filters cannot fail on any value: {error.diag.message_primary}"
        ) from None

    async def _acknowledge_continuously(self) -> None:
        while True:
            while self._wal_ends and self._wal_ends[0][0] <= self._status.acknowledged_lsn:
                self._wal_ends.popleft()
            times = (self._first_commit_time_s, self._wal_ends[0][1] if self._wal_ends else None)
            self._status.behind_since_s = min(filter(None, times), default=None)
            self._first_commit_time_s = None
            await self.acknowledge()
            await asyncio.sleep(_ACKNOWLEDGE_INTERVAL_S)

    async def _send_heartbeats(self) -> None:
        """Keep the WAL sender from timing out under backpressure, and ask how far it has decoded."""
        while True:
            self._send_status(wants_reply=True)
            await asyncio.sleep(self._source.poll_interval_s)

    def _send_status(self, *, flushed_lsn: int = 0, wants_reply: bool = False) -> None:
        """Send a status message. The last one never has a flush position, which a synchronous standby would need."""
        if self._channel is not None:
            now_us = round((datetime.now(UTC) - _POSTGRES_EPOCH).total_seconds() * 1e6)
            for lsn in dict.fromkeys((flushed_lsn, 0)):
                self._channel.send(_pack_status(b"r", self._received_lsn, lsn, lsn, now_us, wants_reply))

    async def _receive(self, channel: CopyChannel, codec: str) -> None:
        while frames := await channel.read():
            for frame in frames:
                if frame[0] != _KEEPALIVE:
                    await self._handle(frame[_XLOG_HEADER_BYTES:], codec)
                    continue
                sent_lsn, wants_reply = _unpack_keepalive(frame)
                if not self._txid:
                    self._received_lsn = max(self._received_lsn, sent_lsn)
                if wants_reply:
                    self._send_status()
        raise psycopg.OperationalError("the server has ended replication")

    async def _handle(self, payload: bytes, codec: str) -> None:
        message = parse_message(payload, codec)
        if isinstance(message, (Update, Insert, Delete)):
            self._change_number += 1
            if table := self._tables.by_oid.get(message.oid):
                decoder = self._decoders.get(table.oid)
                if decoder is None or decoder.table is not table:
                    decoder = self._decoders[table.oid] = await self._build_decoder(table)
                self._add_change(decoder, message)
        elif isinstance(message, Begin):
            self._txid = str(message.xid)
            self._commit_lsn = message.final_lsn
            self._change_number = 0
            self._first_commit_time_s = self._first_commit_time_s or message.commit_time_s
        elif isinstance(message, Commit):
            await self._commit()
            self._txid = ""
            self._received_lsn = message.end_lsn
        elif isinstance(message, Relation):
            self._define(message)
        elif isinstance(message, Truncate):
            for oid in message.oids:
                self._change_number += 1
                if table := self._tables.by_oid.get(oid):
                    await self._truncate(table.config.event_type)

    def _define(self, relation: Relation) -> None:
        self._relations[relation.oid] = relation
        self._decoders.pop(relation.oid, None)
        root = self._last_table
        self._last_table = self._tables.by_oid.get(relation.oid)
        # A partition is announced right after its root, under which its changes arrive. An unknown one may be dropped
        # before the next poll of the catalog, and then only a snapshot deletes its rows.
        if self._last_table is None and root is not None and root.kind == "p":
            is_known = any(member.oid == relation.oid for member in root.members)
            # A partition that was found empty after this change has been truncated, which is not published.
            may_be_truncated = self._commit_lsn < self._control.tables[root.config.event_type].partitions_lsn
            if may_be_truncated or not (is_known and relation.has_full_identity):
                self._inexact_types.add(root.config.event_type)

    async def _build_decoder(self, table: Table) -> _Decoder:
        relation = self._relations[table.oid]
        matches = [column for column in relation.columns if table.needs(column.name)] == table.columns
        try:
            encoder = await table.build_encoder(self._source.connection, list(relation.columns))
        except ValueError:
            return _Decoder(table, None, is_exact=False)
        return _Decoder(table, encoder, matches and relation.has_full_identity)

    def _add_change(self, decoder: _Decoder, message: Insert | Update | Delete) -> None:
        event_type = decoder.table.config.event_type
        if not decoder.is_exact:
            self._inexact_types.add(event_type)
        if decoder.encoder is not None:
            try:
                for path, data in decoder.encoder.encode_change(message, self._txid, self._status.report_skipped_row):
                    self._transaction.add(path, RowChange(data, self._commit_lsn, self._change_number))
            except IncompleteChangeError:
                self._inexact_types.add(event_type)

    async def _truncate(self, event_type: str) -> None:
        """Delete each row that readers have. After a restart in between, only the remaining rows are found."""
        if self._control.tables[event_type].needs_snapshot:
            self._inexact_types.add(event_type)  # A snapshot in progress may have read rows that are now gone.
        await self._writer.drain()
        with contextlib.closing(RowIndex(event_type)) as index:
            try:
                await index.load(self._client, self._control.find_streams(event_type))
            except PermissionDeniedError:
                self._inexact_types.add(event_type)  # The snapshot reports the problem.
            for path, changes in self._transaction:
                for change in changes:
                    index.apply(path, change.data)
                    await asyncio.sleep(0)
            for (path, key), (next_path, _) in pairwise(chain(index.iter_rows(), [("", "")])):
                data = encode_delete(event_type, key, self._txid)
                self._transaction.add(path, RowChange(data, self._commit_lsn, self._change_number, path == next_path))
                await asyncio.sleep(0)

    async def _commit(self) -> None:
        """Pass the transaction to the writer, without yielding within a part that fits into one append."""
        for path, changes in self._transaction:
            size = 0
            for change, following in pairwise(chain(changes, [_END])):
                change.is_last = following is _END
                self._writer.write(path, change)
                if self._index is not None:
                    self._index.add_recent(path, change.data)
                size += len(change.data)
                if size > self._config.max_append_bytes:
                    size = 0
                    await asyncio.sleep(0)
                    await self._writer.wait_for_space()
            await self._writer.wait_for_space()
        self._transaction.clear()
        self._transactions += 1
        while self._inexact_types:
            self._tables.invalidate(self._inexact_types.pop(), "a change does not match the table's definition")
