"""The assembly of ``pgoutput`` messages into transactions, which are passed to the writer when they commit."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise
from typing import NamedTuple

from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError
from durable_streams_client.postgres.batching import RowChange, TransactionBuffer
from durable_streams_client.postgres.catalog import Table
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.encoding import IncompleteChangeError, RowEncoder, encode_delete
from durable_streams_client.postgres.identity import PartialIdentities
from durable_streams_client.postgres.pgoutput import Begin, Delete, Insert, Relation, Truncate, Update
from durable_streams_client.postgres.row_index import RowIndex
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tables import TableTracker
from durable_streams_client.postgres.writer import StreamWriter

# These follow the last item of a sequence, so that ``pairwise`` yields that item too.
_END_OF_CHANGES = RowChange(b"")
_END_OF_ROWS = ("", "")


class Decoder(NamedTuple):
    """The means to convert a table's changes to events.

    Attributes:
        table: The table's definition in the catalog.
        encoder: None if the changes lack a necessary column.
        is_exact: Whether the changes match the definition.
        partial_identities: The replica identities with which a change may not locate its old row.
    """

    table: Table
    encoder: RowEncoder | None
    is_exact: bool
    partial_identities: PartialIdentities


class DecoderCache:
    """The relations that the WAL sender has announced, and a decoder for each of them."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._relations: dict[int, Relation] = {}
        self._decoders: dict[int, Decoder] = {}

    def define(self, relation: Relation) -> None:
        """Record the form of a relation's following changes.

        The root of a partition is announced again before it, so its next decoder knows the partition's identity.
        """
        self._relations[relation.oid] = relation
        self._decoders.pop(relation.oid, None)

    async def get(self, table: Table) -> Decoder:
        """Return the table's decoder. Build a new one if the relation or the table's definition has changed."""
        decoder = self._decoders.get(table.oid)
        if decoder is None or decoder.table is not table:
            decoder = await self._build(table)
            self._decoders[table.oid] = decoder
        return decoder

    async def _build(self, table: Table) -> Decoder:
        relation = self._relations[table.oid]
        needed_columns = [column for column in relation.columns if table.needs(column.name)]
        matches_catalog = needed_columns == table.columns
        members = [self._relations[member.oid] for member in table.members if member.oid in self._relations]
        partial_identities = PartialIdentities(table, relation, members)
        try:
            encoder = await table.build_encoder(self._source.connection, list(relation.columns))
        except ValueError:
            return Decoder(table, None, is_exact=False, partial_identities=partial_identities)
        return Decoder(table, encoder, is_exact=matches_catalog, partial_identities=partial_identities)


class TransactionAssembler:
    """The collector of the current transaction's events. It invalidates the tables that they may leave wrong."""

    def __init__(
        self,
        client: Client,
        config: SyncConfig,
        control: ControlStream,
        tables: TableTracker,
        decoders: DecoderCache,
        writer: StreamWriter,
        status: SyncStatus,
    ) -> None:
        self._client = client
        self._max_append_bytes = config.max_append_bytes
        self._control = control
        self._tables = tables
        self._decoders = decoders
        self._writer = writer
        self._status = status
        self._last_announced: Table | None = None
        """The table of the latest ``Relation`` message, or None if that table is not synced."""
        self._snapshot_index: RowIndex | None = None

        self._buffer = TransactionBuffer()
        self._txid = ""
        """The ID of the current transaction. It is empty between transactions."""
        self._commit_lsn = 0
        self._change_number = 0
        self._inexact_types: set[str] = set()
        """The event types whose rows the current transaction may leave wrong."""
        self._incomplete_types: set[str] = set()
        """The event types of which it has changes that lack values, because a replica identity is not ``FULL``."""

    @property
    def is_in_transaction(self) -> bool:
        """Whether a transaction has begun and has not been passed to the writer completely."""
        return bool(self._txid)

    @contextlib.contextmanager
    def record_changes(self, index: RowIndex) -> Iterator[None]:
        """Record the changes that are passed to the writer as recent changes in ``index``."""
        self._snapshot_index = index
        try:
            yield
        finally:
            self._snapshot_index = None

    def begin(self, message: Begin) -> None:
        """Start a transaction."""
        self._txid = str(message.xid)
        self._commit_lsn = message.final_lsn
        self._change_number = 0

    def define(self, relation: Relation) -> None:
        """Handle the announcement of a table or a partition, which precedes its changes."""
        self._decoders.define(relation)
        previous = self._last_announced
        table = self._tables.by_oid.get(relation.oid)
        self._last_announced = table
        # A partition is announced right after its root, under which its changes arrive.
        if table is None and previous is not None and previous.kind == "p":
            self._check_partition(previous, relation)

    async def add_change(self, message: Insert | Update | Delete) -> None:
        """Add the events for a changed row, if its table is synced."""
        self._change_number += 1
        table = self._tables.by_oid.get(message.oid)
        if table is None:
            return
        decoder = await self._decoders.get(table)
        event_type = table.config.event_type
        if not decoder.is_exact:
            self._inexact_types.add(event_type)
        if decoder.encoder is None:
            return
        if decoder.partial_identities.hide_old_row(message):
            self._incomplete_types.add(event_type)
        try:
            for path, data in decoder.encoder.encode_change(message, self._txid, self._status.report_skipped_row):
                self._buffer.add(path, RowChange(data, self._commit_lsn, self._change_number))
        except IncompleteChangeError:
            self._incomplete_types.add(event_type)

    async def add_truncate(self, message: Truncate) -> None:
        """Add a delete event for each row of the truncated tables that are synced."""
        for oid in message.oids:
            self._change_number += 1
            table = self._tables.by_oid.get(oid)
            if table is not None:
                await self._delete_all_rows(table.config.event_type)

    async def commit(self) -> None:
        """Pass the transaction to the writer, and request a snapshot of each table that it may leave wrong."""
        for path, changes in self._buffer:
            await self._write_changes(path, changes)
        self._buffer.clear()
        while self._inexact_types:
            event_type = self._inexact_types.pop()
            self._tables.invalidate(event_type, "a change does not match the table's definition")
        while self._incomplete_types:
            self._tables.request_repair(self._incomplete_types.pop())
        self._txid = ""

    def close(self) -> None:
        """Discard the events of an unfinished transaction, which may be in a temporary file."""
        self._buffer.clear()

    def _check_partition(self, root: Table, partition: Relation) -> None:
        event_type = root.config.event_type
        # An unknown partition may be dropped before the catalog is polled. Only a snapshot then deletes its rows.
        is_known = any(member.oid == partition.oid for member in root.members)
        # A partition that was found empty after this change has been truncated, which is not published.
        may_be_truncated = self._commit_lsn < self._control.tables[event_type].partitions_lsn
        if may_be_truncated or not is_known:
            self._inexact_types.add(event_type)

    async def _delete_all_rows(self, event_type: str) -> None:
        """Delete each row that readers have. After a restart in between, only the remaining rows are found."""
        if self._control.tables[event_type].needs_snapshot:
            self._inexact_types.add(event_type)  # A snapshot in progress may have read rows that are now gone.
        await self._writer.drain()
        with contextlib.closing(RowIndex(event_type)) as index:
            await self._load_current_rows(index, event_type)
            rows = chain(index.iter_rows(), [_END_OF_ROWS])
            for (path, key), (next_path, _) in pairwise(rows):
                data = encode_delete(event_type, key, self._txid)
                change = RowChange(data, self._commit_lsn, self._change_number, is_partial=path == next_path)
                self._buffer.add(path, change)
                await asyncio.sleep(0)

    async def _load_current_rows(self, index: RowIndex, event_type: str) -> None:
        """Load the rows in the streams, and apply the earlier changes of this transaction to them."""
        try:
            await index.load(self._client, self._control.find_streams(event_type))
        except PermissionDeniedError:
            self._inexact_types.add(event_type)  # The snapshot reports the problem.
        for path, changes in self._buffer:
            for change in changes:
                index.apply(path, change.data)
                await asyncio.sleep(0)

    async def _write_changes(self, path: str, changes: Iterable[RowChange]) -> None:
        """Pass one stream's changes to the writer, without yielding within a part that fits into one append."""
        part_bytes = 0
        for change, following in pairwise(chain(changes, [_END_OF_CHANGES])):
            change.is_last = following is _END_OF_CHANGES
            self._writer.write(path, change)
            if self._snapshot_index is not None:
                self._snapshot_index.add_recent(path, change.data)
            part_bytes += len(change.data)
            if part_bytes > self._max_append_bytes:
                part_bytes = 0
                await asyncio.sleep(0)
                await self._writer.wait_for_space()
        await self._writer.wait_for_space()
