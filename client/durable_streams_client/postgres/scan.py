"""A scan of a table in short statements, which holds no lock and no snapshot between them."""

import asyncio
import base64
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

import psycopg
from psycopg import sql

from durable_streams_client.postgres.catalog import Table
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect, disable_conversion
from durable_streams_client.postgres.encoding import RowEncoder
from durable_streams_client.postgres.pgoutput import Values

_STATEMENT_TIMEOUT = "500ms"
"""The longest that a chunk holds its lock. A migration, and the queries that queue up after it, wait that long."""
_FIRST_CHUNK_ROWS = 250
_MAX_CHUNK_ROWS = 4_000
_TARGET_CHUNK_BYTES = 2 * 1024 * 1024
_RETRY_DELAY_S = 0.2
_MAX_ATTEMPTS = 20
_ROW_ERRORS = (psycopg.DataError, psycopg.errors.ProgramLimitExceeded)
_COMMA = sql.SQL(", ")

# A statement that returned the rows would keep its lock for as long as a paused connector does not read them. This one
# stores them in a session variable. Base64 keeps PostgreSQL from rejecting text that it cannot convert to UTF-8. The
# filter applies after the limit, so that the limit bounds the work.
_CHUNK = """
SELECT length(set_config('durable_streams.chunk', encode(convert_to(json_build_array(
    count(*), json_agg(ARRAY[{key_texts}] ORDER BY {descending_key}) -> 0,
    json_agg(ARRAY[{texts}]) FILTER (WHERE {filter})
)::text, getdatabaseencoding()), 'base64'), false))
FROM (SELECT * FROM {target} WHERE {start} ORDER BY {key} LIMIT {limit}) {alias}
"""


class _Chunk(NamedTuple):
    """The result of one statement.

    Attributes:
        rows: The rows that pass the filter.
        limit: The maximum number of rows that the statement could scan.
        scanned: The number of rows that it has scanned, including those that the filter rejects.
        last_key: The primary key of the last scanned row. Empty if there is none.
        size_bytes: The size of the encoded result.
    """

    rows: list[Values]
    limit: int
    scanned: int
    last_key: list[str]
    size_bytes: int


class TableScanner:
    """A reader of a table's rows in the order of the primary key.

    Each chunk sees the transactions that have committed before it, so the rows are not from one point in time.

    Attributes:
        connection: The scanner's connection, which the caller may use between chunks.
        encoder: The encoder for the rows.
    """

    def __init__(self, connection: Connection, table: Table, encoder: RowEncoder, codec: str) -> None:
        self.connection = connection
        self._table = table
        self.encoder = encoder
        self._codec = codec

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, config: SyncConfig, table: Table) -> AsyncIterator[TableScanner]:
        """Open a connection for one scan."""
        settings = {
            "statement_timeout": _STATEMENT_TIMEOUT,
            "search_path": ", ".join(["pg_catalog", *table.operator_schemas]),
            "row_security": "off",  # A policy that would hide rows then raises an error.
            "max_parallel_workers_per_gather": "0",
            "enable_seqscan": "off",
            "enable_presorted_aggregate": "off",  # The search for the last key would reverse the rows of a chunk.
        }
        async with connect(config, settings) as connection:
            codec = await disable_conversion(connection)
            await connection.execute("SET client_encoding = 'UTF8'")  # For identifiers. The rows arrive in Base64.
            encoder = await table.build_encoder(connection, table.columns)
            yield cls(connection, table, encoder, codec)

    async def estimate_rows(self) -> int:
        """Return the number of rows in the table's statistics."""
        query = "SELECT sum(greatest(reltuples, 0))::bigint FROM pg_class WHERE oid = ANY(%s::oid[]) AND relkind = 'r'"
        oids = [member.oid for member in self._table.members]
        cursor = await self.connection.execute(query, (oids,))
        ((estimate,),) = await cursor.fetchall()
        return int(estimate or 0)

    async def iter_chunks(self, on_unreadable: Callable[[str, str], None]) -> AsyncIterator[list[Values]]:
        """Yield the rows that pass the filter, with the values of ``Table.columns``.

        A row on which the filter fails, or which cannot be read within the statement timeout, is omitted. Its key and
        the reason are passed to ``on_unreadable``.

        Raises:
            psycopg.errors.LockNotAvailable: Another session has kept the table locked for several seconds.
            psycopg.errors.QueryCanceled: Even the key of a row cannot be read within the statement timeout.
        """
        last_key: list[str] | None = None
        limit = _FIRST_CHUNK_ROWS
        while True:
            chunk = await self._read_chunk_with_retries(last_key, limit, on_unreadable)
            yield chunk.rows
            if chunk.scanned < chunk.limit:
                return
            last_key = chunk.last_key
            limit = _choose_next_limit(chunk)

    async def _read_chunk_with_retries(
        self, after_key: list[str] | None, limit: int, on_unreadable: Callable[[str, str], None]
    ) -> _Chunk:
        """Read the next chunk. Halve the limit after each failure, and skip a single row that cannot be read."""
        failures = Counter[type]()
        while True:
            try:
                return await self._read_chunk(after_key, limit, self._table.condition)
            except _ROW_ERRORS as error:
                if limit == 1:
                    return await self._skip_row(after_key, error, on_unreadable)
                await asyncio.sleep(0)
            except (psycopg.errors.LockNotAvailable, psycopg.errors.QueryCanceled) as error:
                failures[type(error)] += 1
                if limit == 1 and failures[type(error)] >= _MAX_ATTEMPTS:
                    if isinstance(error, psycopg.errors.LockNotAvailable):
                        raise
                    return await self._skip_row(after_key, error, on_unreadable)
                await asyncio.sleep(_RETRY_DELAY_S)
            limit = max(1, limit // 2)

    async def _skip_row(
        self, after_key: list[str] | None, error: psycopg.Error, on_unreadable: Callable[[str, str], None]
    ) -> _Chunk:
        """Read only the key of the next row, and report that row as unreadable."""
        chunk = await self._read_chunk(after_key, 1, sql.SQL("false"))
        if chunk.scanned:
            quoted_key = ascii(", ".join(chunk.last_key))
            on_unreadable(quoted_key[1:-1], f"cannot read it: {error.diag.message_primary}")
        return chunk

    async def _read_chunk(self, after_key: list[str] | None, limit: int, condition: sql.Composable) -> _Chunk:
        statement = self._build_statement(after_key, limit, condition)
        await self.connection.execute(statement, binary=True)
        cursor = await self.connection.execute("SHOW durable_streams.chunk")
        ((encoded,),) = await cursor.fetchall()
        text = base64.b64decode(encoded).decode(self._codec, "surrogateescape")
        scanned, last_key, rows = json.loads(text)
        # An aggregate of no rows is null.
        return _Chunk(rows=rows or [], limit=limit, scanned=scanned, last_key=last_key or [], size_bytes=len(encoded))

    def _build_statement(self, after_key: list[str] | None, limit: int, condition: sql.Composable) -> sql.Composed:
        table = self._table
        key_columns = [sql.Identifier(name) for name in table.key]
        key = _COMMA.join(key_columns)
        start: sql.Composable = sql.SQL("true")
        if after_key is not None:
            start = sql.SQL("({}) > ({})").format(key, self._quote_key(after_key))
        return sql.SQL(_CHUNK).format(
            key_texts=_COMMA.join(_select_text(name) for name in table.key),
            descending_key=_COMMA.join(column + sql.SQL(" DESC") for column in key_columns),
            texts=_COMMA.join(_select_text(column.name) for column in table.columns),
            filter=condition,
            target=table.target,
            start=start,
            key=key,
            limit=limit,
            alias=sql.Identifier(table.config.table),
        )

    def _quote_key(self, key: list[str]) -> sql.Composed:
        type_names = {attribute.name: attribute.type_name for attribute in self._table.attributes}
        literals = [self._quote(text, type_names[name]) for name, text in zip(self._table.key, key, strict=True)]
        return _COMMA.join(literals)

    def _quote(self, text: str, type_name: str) -> sql.SQL:
        """Return a literal with the bytes that the server has stored, even if they are not valid UTF-8."""
        escaped = "".join(f"\\x{byte:02x}" for byte in text.encode(self._codec, "surrogateescape"))
        return sql.SQL(f"E'{escaped}'::{type_name}")


def _choose_next_limit(chunk: _Chunk) -> int:
    """Return the row limit of the next chunk, which approaches the target size and at most doubles."""
    rows_at_target_size = chunk.limit * _TARGET_CHUNK_BYTES // chunk.size_bytes
    limit = min(rows_at_target_size, 2 * chunk.limit, _MAX_CHUNK_ROWS)
    return max(1, limit)


def _select_text(column: str) -> sql.Composed:
    """Return an expression for the text that replication sends. A cast differs from it for several types."""
    return sql.SQL("CASE num_nulls({0}) WHEN 0 THEN concat({0}) END").format(sql.Identifier(column))
