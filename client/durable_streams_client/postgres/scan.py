"""A scan of a table in short statements, which holds no lock and no snapshot between them."""

import asyncio
import base64
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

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
    async def open(cls, config: SyncConfig, table: Table) -> AsyncIterator["TableScanner"]:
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
            yield cls(connection, table, await table.build_encoder(connection, table.columns), codec)

    async def estimate_rows(self) -> int:
        """Return the number of rows in the table's statistics."""
        query = "SELECT sum(greatest(reltuples, 0))::bigint FROM pg_class WHERE oid = ANY(%s::oid[]) AND relkind = 'r'"
        cursor = await self.connection.execute(query, ([member.oid for member in self._table.members],))
        return int((await cursor.fetchall())[0][0] or 0)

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
        failures = Counter[type]()
        while True:
            try:
                size, (count, key, rows) = await self._read_chunk(last_key, limit, self._table.condition)
            except (*_ROW_ERRORS, psycopg.errors.LockNotAvailable, psycopg.errors.QueryCanceled) as error:
                is_row_error = isinstance(error, _ROW_ERRORS)
                failures[type(error)] += 1
                if limit > 1 or (not is_row_error and failures[type(error)] < _MAX_ATTEMPTS):
                    limit = max(1, limit // 2)
                    await asyncio.sleep(0 if is_row_error else _RETRY_DELAY_S)
                    continue
                if isinstance(error, psycopg.errors.LockNotAvailable):
                    raise
                size, (count, key, rows) = await self._read_chunk(last_key, limit, sql.SQL("false"))
                if count:
                    on_unreadable(ascii(", ".join(key))[1:-1], f"cannot read it: {error.diag.message_primary}")
            yield rows or []
            if count < limit:
                return
            last_key = key
            failures.clear()
            limit = max(1, min(_MAX_CHUNK_ROWS, 2 * limit, limit * _TARGET_CHUNK_BYTES // size))

    async def _read_chunk(self, last_key: list[str] | None, limit: int, condition: sql.Composable) -> tuple[int, Any]:
        table = self._table
        join = sql.SQL(", ").join
        key = [sql.Identifier(name) for name in table.key]
        start: sql.Composable = sql.SQL("true")
        if last_key is not None:
            types = {attribute.name: attribute.type_name for attribute in table.attributes}
            values = (self._quote(text, types[name]) for name, text in zip(table.key, last_key, strict=True))
            start = sql.SQL("({}) > ({})").format(join(key), join(values))
        statement = sql.SQL(_CHUNK).format(
            key_texts=join(map(_select_text, table.key)),
            descending_key=join(name + sql.SQL(" DESC") for name in key),
            texts=join(_select_text(column.name) for column in table.columns),
            filter=condition,
            target=table.target,
            start=start,
            key=join(key),
            limit=limit,
            alias=sql.Identifier(table.config.table),
        )
        await self.connection.execute(statement, binary=True)
        ((text,),) = await (await self.connection.execute("SHOW durable_streams.chunk")).fetchall()
        return len(text), json.loads(base64.b64decode(text).decode(self._codec, "surrogateescape"))

    def _quote(self, text: str, type_name: str) -> sql.SQL:
        """Return a literal with the bytes that the server has stored, even if they are not valid UTF-8."""
        escaped = "".join(f"\\x{byte:02x}" for byte in text.encode(self._codec, "surrogateescape"))
        return sql.SQL(f"E'{escaped}'::{type_name}")


def _select_text(column: str) -> sql.Composed:
    """Return an expression for the text that replication sends. A cast differs from it for several types."""
    return sql.SQL("CASE num_nulls({0}) WHEN 0 THEN concat({0}) END").format(sql.Identifier(column))
