"""Access to one table of a real PostgreSQL through the connector's catalog and scanner."""

import contextlib
from collections.abc import AsyncIterator

from durable_streams_client.postgres import SyncConfig, TableConfig
from durable_streams_client.postgres.catalog import Table, read_tables
from durable_streams_client.postgres.connection import connect
from durable_streams_client.postgres.scan import TableScanner

TABLE = TableConfig("t")


def build_config(dsn: str, table: TableConfig) -> SyncConfig:
    return SyncConfig(dsn=dsn, stream="s", slot="s", tables=[table])


async def read_table(dsn: str, table: TableConfig = TABLE) -> Table:
    config = build_config(dsn, table)
    async with connect(config, {}) as connection:
        ((_, found),) = await read_tables(connection, config)
    assert found is not None
    return found


@contextlib.asynccontextmanager
async def open_scanner(dsn: str, table: TableConfig = TABLE) -> AsyncIterator[TableScanner]:
    async with TableScanner.open(build_config(dsn, table), await read_table(dsn, table)) as scanner:
        yield scanner
