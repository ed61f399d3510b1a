"""Postgres Sync: PostgreSQL tables as Durable State events in streams. Requires the ``[postgres]`` extra.

::

    from durable_streams_client.postgres import PostgresConnector, SyncConfig, TableConfig

    config = SyncConfig(dsn="dbname=app", stream="app/db", tables=[TableConfig("public.todos")])
    await PostgresConnector(client, config).run()

``docs/design/postgres-sync.md`` explains the design and maps the modules.
"""

from importlib.util import find_spec

if find_spec("psycopg") is None or find_spec("msgspec") is None:
    raise ModuleNotFoundError(
        "Postgres Sync requires psycopg and msgspec: pip install 'durable-streams-cluster[postgres]'", name="psycopg"
    )

from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connector import PostgresConnector
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.verification import RowDifference, repair, verify

__all__ = ["PostgresConnector", "RowDifference", "SyncConfig", "SyncStatus", "TableConfig", "repair", "verify"]
