"""Asynchronous connections to PostgreSQL, and the COPY subprotocol that carries replication."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Mapping
from typing import Any

import psycopg
from psycopg import pq, sql

from durable_streams_client.postgres import dsn
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.type_mapping import SESSION_SETTINGS

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

_CHUNK_BYTES = 64 * 1024
_SETTINGS = {
    **SESSION_SETTINGS,
    # While the connector waits for an exclusive lock, the application's queries queue up after it.
    "lock_timeout": "100ms",
    # Waiting for a synchronous standby would prolong the locks of the connector's DDL.
    "synchronous_commit": "local",
    "statement_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "default_transaction_isolation": "read committed",
    "default_transaction_read_only": "off",
    "search_path": "pg_catalog",
    "jit": "off",
}
"""The settings of every connection. They are set after connecting, because ``PGTZ`` overrides a startup option."""
_APPLY_SETTINGS = """
SELECT pg_catalog.set_config(name, value, false) FROM (VALUES {}) settings(name, value)
WHERE pg_catalog.current_setting(name, true) IS NOT NULL
"""


def worker_name(slot_name: str) -> str:
    """Return the ``application_name`` of the snapshot and replication connections of a slot's connector."""
    return f"durable-streams {hashlib.sha256(slot_name.encode()).hexdigest()[:16]}"


@contextlib.asynccontextmanager
async def connect(config: SyncConfig, settings: Mapping[str, str], **parameters: str) -> AsyncIterator[Connection]:
    """Open a connection in autocommit mode, with the server ``settings`` and libpq ``parameters``."""
    defaults = {"application_name": worker_name(config.slot_name), "client_encoding": "UTF8"}
    connection = await dsn.connect(config.dsn, **defaults | parameters)
    try:
        rows = sql.SQL(", ").join(sql.SQL("({}, {})").format(*item) for item in {**_SETTINGS, **settings}.items())
        await connection.execute(sql.SQL(_APPLY_SETTINGS).format(rows))
        yield connection
    finally:
        await connection.close()


def connect_for_replication(config: SyncConfig) -> contextlib.AbstractAsyncContextManager[Connection]:
    """Open a connection that accepts replication commands."""
    # A connector that is paused delays a shutdown of PostgreSQL by this timeout. Creating a slot waits for row locks.
    settings = {"wal_sender_timeout": str(round(max(10, config.takeover_timeout_s) * 1000)), "lock_timeout": "0"}
    return connect(config, settings, replication="database")


async def disable_conversion(connection: Connection) -> str:
    """Make the server send text as it is stored, and return the name of the Python codec for it.

    PostgreSQL would otherwise fail on a value that it cannot convert to UTF-8. ``SQL_ASCII`` is assumed to hold UTF-8.
    """
    await connection.execute("SELECT set_config('client_encoding', getdatabaseencoding(), false)")
    return "utf-8" if connection.info.encoding == "ascii" else connection.info.encoding


class CopyChannel:
    """The messages of one ``START_REPLICATION`` command.

    It uses psycopg's libpq wrapper, because psycopg's ``Copy`` cannot both receive and send. It reads from the socket
    only on demand, so a slow caller applies backpressure to the server.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._pgconn = connection.pgconn
        self._has_ended = False

    async def start(self, command: sql.Composable) -> None:
        """Send the command, and wait until the server accepts it."""
        self._pgconn.nonblocking = 0  # The connection is idle, so the server reads the command at once.
        self._pgconn.send_query(command.as_bytes(self._connection))
        self._pgconn.nonblocking = 1
        await self._next_result()

    async def read(self) -> list[bytes]:
        """Wait for messages and return about 64 KiB of them at most. An empty list means that the command has ended."""
        await asyncio.sleep(0)  # A fast server must not starve other tasks.
        messages: list[bytes] = []
        total_bytes = 0
        has_polled = False
        get_copy_data = self._pgconn.get_copy_data
        while total_bytes < _CHUNK_BYTES and not self._has_ended:
            size, data = get_copy_data(1)
            if size > 0:
                messages.append(bytes(data))
                total_bytes += size
                has_polled = False
            elif size < 0:
                self._has_ended = True
                while await self._next_result():
                    pass
            elif has_polled and messages:
                break
            else:
                if has_polled:
                    await self._wait_readable()
                self._pgconn.consume_input()
                has_polled = True
        return messages

    def send(self, message: bytes) -> None:
        """Send a small message without waiting. What the socket does not accept goes out with the next one."""
        self._pgconn.put_copy_data(message)
        self._pgconn.flush()

    async def _next_result(self) -> bool:
        """Wait for the next result, and return whether there is one. Raise it if it is an error."""
        while self._pgconn.is_busy():
            await self._wait_readable()
            self._pgconn.consume_input()
        result = self._pgconn.get_result()
        if result is not None and result.status == pq.ExecStatus.FATAL_ERROR:
            error = psycopg.errors.error_from_result(result)
            raise error if error.sqlstate else psycopg.OperationalError(str(error))
        if result is not None and result.status == pq.ExecStatus.COPY_IN:
            raise psycopg.OperationalError("the server has ended replication")
        return result is not None

    async def _wait_readable(self) -> None:
        loop = asyncio.get_running_loop()
        socket = self._pgconn.socket
        is_readable = asyncio.Event()
        loop.add_reader(socket, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(socket)
