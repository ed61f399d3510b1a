"""The SQL with which an administrator prepares a database for a connector that has only the necessary privileges."""

import psycopg
from psycopg import sql

from durable_streams_client.errors import PostgresSyncError, PreflightError
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.catalog import read_tables
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import Connection, connect
from durable_streams_client.postgres.publication import Publication
from durable_streams_client.postgres.type_mapping import SESSION_SETTINGS

_ROLE = """
SELECT name, rolsuper OR rolreplication FROM (SELECT coalesce(%s, current_user) AS name) wanted
LEFT JOIN pg_roles ON rolname = name
"""


async def plan_setup(config: SyncConfig, role: str | None = None) -> list[str]:
    """Return the statements that let ``role``, by default that of the DSN, run the connector. This changes nothing.

    Raises:
        PreflightError: A table cannot be synced, whatever the privileges are.
        PostgresSyncError: PostgreSQL is unreachable or has rejected a query.
    """
    try:
        async with connect(config, {}) as connection:
            return [each.as_string(connection) for each in await _plan(connection, config, role)]
    except psycopg.Error as error:
        raise PostgresSyncError(f"cannot inspect the database: {' '.join(str(error).split())}") from None


async def _plan(connection: Connection, config: SyncConfig, role: str | None) -> list[sql.Composed]:
    found = await read_tables(connection, config)
    by_table = await preflight.check_tables(connection, found, {}, checks_access=False)
    if problems := [problem for each in by_table.values() for problem in each]:
        raise PreflightError(problems)
    tables = [table for _, table in found if table]
    ((name, can_replicate),) = await (await connection.execute(_ROLE, (role,))).fetchall()
    grantee = sql.Identifier(name)
    statements = list[sql.Composed]()
    if any(table.config.where for table in tables):  # These settings determine the constants of a filter.
        statements += (sql.SQL("SET {} = {}").format(sql.SQL(key), value) for key, value in SESSION_SETTINGS.items())
    if not can_replicate:
        text = "CREATE ROLE {} LOGIN REPLICATION" if can_replicate is None else "ALTER ROLE {} REPLICATION"
        statements.append(sql.SQL(text).format(grantee))
    schemas = sorted({table.schema for table in tables})
    statements.append(sql.SQL("GRANT USAGE ON SCHEMA {} TO {}").format(sql.SQL(", ".join(schemas)), grantee))
    statements += (sql.SQL("GRANT SELECT ON {} TO {}").format(sql.SQL(table.name), grantee) for table in tables)
    publication = Publication(connection, config.slot_name)
    state = await publication.read_state(tables)
    statements += [*publication.plan_options(state), *map(publication.plan_removal, state.extra_tables)]
    for table in tables:
        statements += await publication.plan_table(table) or publication.plan_identity(table)
    return statements
