"""Checks of the server, the role and the tables that run before a connector changes anything.

Besides the connector's own requirements, they reject every known configuration in which ``REPLICA IDENTITY FULL`` or a
row filter would make PostgreSQL reject the application's updates and deletes.
"""

import difflib
import logging
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import namedtuple_row

from durable_streams_client.errors import PreflightError
from durable_streams_client.errors import PreflightProblem as Problem
from durable_streams_client.postgres import dsn
from durable_streams_client.postgres.catalog import Table, read_tables
from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connection import Connection, connect, worker_name
from durable_streams_client.postgres.routing import Route

_MIN_VERSION = 150000
_RESTART = "then restart PostgreSQL"
_KINDS = {"v": "a view", "m": "a materialized view", "f": "a foreign table"}

_SERVER = """
SELECT current_setting('wal_level') AS wal_level, pg_is_in_recovery() AS is_replica,
    current_setting('max_replication_slots')::int AS max_slots, (SELECT count(*) FROM pg_replication_slots) AS slots,
    current_setting('max_wal_senders')::int AS max_senders, (SELECT count(*) FROM pg_stat_replication) AS senders,
    (SELECT coalesce(database = current_database() AND plugin = 'pgoutput', false)
        FROM pg_replication_slots WHERE slot_name = %(slot)s) AS is_own_slot,
    (SELECT rolsuper OR rolreplication FROM pg_roles WHERE rolname = current_user) AS can_replicate,
    quote_ident(current_user) AS role
"""
_TABLE_NAMES = """
SELECT format('%I.%I', schemaname, tablename) AS name, tablename::text AS table FROM pg_tables
WHERE schemaname NOT IN ('pg_catalog', 'information_schema') ORDER BY schemaname <> 'public', 1 LIMIT 10000
"""

log = logging.getLogger(__name__)


async def check_server(config: SyncConfig) -> None:
    """Check that the server and the role allow logical replication. This leaves the database unchanged.

    Raises:
        PreflightError: At least one check failed. It lists all of them, together with the problems of the tables.
        psycopg.OperationalError: The server is unavailable, so a retry may succeed.
    """
    try:
        async with connect(config, {}) as connection:
            if (version := connection.info.server_version) < _MIN_VERSION:  # The other checks use newer catalogs.
                fix = "upgrade to PostgreSQL 15 or later"
                raise PreflightError([Problem(f"the server runs PostgreSQL {version // 10000}", fix)])
            await check_synchronous_standbys(connection, config)
            (server,) = await _fetch(connection, _SERVER, {"slot": config.slot_name})
            problems = [*_check_settings(server, config.slot_name)]
            if not server.can_replicate and not await _try_replication(config):
                fix = f"ALTER ROLE {server.role} REPLICATION; (on Amazon RDS: GRANT rds_replication TO {server.role};)"
                problems.append(Problem(f"role {server.role} lacks the REPLICATION attribute", fix))
            if problems:
                by_table = await check_tables(connection, await read_tables(connection, config), {})
                raise PreflightError([*problems, *(problem for each in by_table.values() for problem in each)])
    except psycopg.OperationalError as error:
        if problem := _diagnose_rejection(" ".join(str(error).split())):
            raise PreflightError([problem]) from None
        raise


async def check_synchronous_standbys(connection: Connection, config: SyncConfig) -> None:
    """Raise PreflightError if PostgreSQL could count the connector as a synchronous standby."""
    (server,) = await _fetch(connection, "SELECT current_setting('synchronous_standby_names') AS names", None)
    if "*" in server.names or worker_name(config.slot_name) in server.names.lower():
        raise PreflightError(
            [
                Problem(
                    f"synchronous_standby_names is {server.names!r}, which also matches the connector; PostgreSQL "
                    "could acknowledge commits that no standby has stored",
                    "list the standbys by name: ALTER SYSTEM SET synchronous_standby_names = 'NAME, ...'; "
                    "SELECT pg_reload_conf();",
                )
            ]
        )


async def check_new_tables(connection: Connection, config: SyncConfig, known_types: Collection[str]) -> None:
    """Raise PreflightError if a table whose event type is not in ``known_types`` cannot be synced."""
    by_table = await check_tables(connection, await read_tables(connection, config), {})
    if problems := [problem for name, each in by_table.items() if name not in known_types for problem in each]:
        raise PreflightError(list(dict.fromkeys(problems)))


async def check_tables(
    connection: Connection,
    found: Sequence[tuple[TableConfig, Table | None]],
    checked: Mapping[int, Table],
    *,
    checks_access: bool = True,
) -> dict[str, list[Problem]]:
    """Return the problems of each table by event type. Tables that equal their entry in ``checked`` are skipped."""
    (session,) = await _fetch(connection, "SELECT quote_ident(current_user) AS role, current_database() AS name", None)
    names = {table.oid: table.name for _, table in found if table}
    problems: dict[str, list[Problem]] = {}
    for config, table in found:
        own = problems[config.event_type] = []
        if table is None:
            description = f"table {config.name} does not exist in database {session.name}"
            own.append(Problem(description, await _suggest_table(connection, config)))
        elif table.kind not in ("r", "p"):
            kind = _KINDS.get(table.kind, "not a table")
            own.append(Problem(f"{table.name} is {kind}, which has no changes to replicate", "sync its tables instead"))
        elif checked.get(table.oid) != table:
            parents = [names[oid] for oid in table.ancestors if oid in names]
            own += (Problem(f"{table.name} is a partition of {p}", "list only one of the two tables") for p in parents)
            own += _check_access(table, session.role) if checks_access else ()
            own += [*_check_columns(table), *check_identity(table)]
            if config.where and not own:
                own += await _check_filter(connection, table)
    return problems


def warn_about_children(table: Table, previous: Table | None = None) -> None:
    """Warn if a table has inheritance children that are not synced, unless its previous definition had some too."""
    if table.has_unsynced_children and not (previous and previous.has_unsynced_children):
        log.warning(
            "rows in inheritance children of %s are neither synced nor verified; add each child to the synced tables",
            table.name,
        )


def find_virtual_columns(table: Table) -> list[str]:
    """Return the virtual generated columns, which PostgreSQL cannot publish although a full identity includes them."""
    return [attribute.name for attribute in table.attributes if attribute.generated == "v"]


def _diagnose_rejection(message: str) -> Problem | None:
    """Return the problem if the server has rejected a connection permanently. libpq reports no SQLSTATE here."""
    if match := re.search(r'pg_hba\.conf .*?host "(.*?)", user "(.*?)", database "(.*?)"', message):
        host, user, database = match.groups()
        rule = f"local {database} {user}"
        if host != "[local]":
            rule = f"host {database} {user} {host}/{128 if ':' in host else 32}"
        fix = f'add "{rule} scram-sha-256" to pg_hba.conf, above any reject rule, then run SELECT pg_reload_conf();'
    elif re.search("authentication failed|no password supplied", message):
        fix = "correct the user and the password in the DSN, or set PGPASSWORD"
    elif match := re.search('role (".*?") does not exist', message):
        fix = f"CREATE ROLE {match[1]} LOGIN REPLICATION PASSWORD '...';"
    elif match := re.search('role (".*?") is not permitted to log in', message):
        fix = f"ALTER ROLE {match[1]} LOGIN;"
    elif match := re.search('permission denied for database (".*?")', message):
        fix = f"GRANT CONNECT ON DATABASE {match[1]} TO the user in the DSN;"
    elif re.search('database ".*?" does not exist', message):
        fix = "correct the database name in the DSN"
    else:
        return None
    return Problem(message, fix)


async def _suggest_table(connection: Connection, config: TableConfig) -> str:
    """Return the fix for a missing table: the most similar name, quoted for both a shell and TOML."""
    tables = await _fetch(connection, _TABLE_NAMES, None)
    for match in difflib.get_close_matches(config.table.lower(), [row.table.lower() for row in tables], n=1):
        name = next(row.name for row in tables if row.table.lower() == match)
        return f"did you mean {shlex.quote(name)}?"
    return "create the table, or correct its name or the database in the DSN"


async def _try_replication(config: SyncConfig) -> bool:
    """Return whether the role may replicate anyway. Managed services grant that by role membership."""
    try:
        connection = await dsn.connect(config.dsn, replication="database")
    except psycopg.OperationalError:
        return False
    await connection.close()
    return True


async def _check_filter(connection: Connection, table: Table) -> list[Problem]:
    """Let PostgreSQL parse a row filter, against a row of constants so that no lock is needed."""
    invalid_fix = "use only the table's columns, constants, and immutable built-in functions, operators and types"
    if table.is_published_with_schema:
        description = f"the publication includes all tables of schema {table.schema}, so it cannot filter {table.name}"
        return [Problem(description, "drop the publication; postgres setup prints the statements for a new one")]
    if reason := await _try_filter(connection, table, [attribute.name for attribute in table.attributes]):
        return [Problem(f"the row filter of {table.name} is invalid: {reason}", invalid_fix)]
    if table.kind == "p" and await _try_filter(connection, table, table.key):
        return [
            Problem(
                f"the row filter of the partitioned table {table.name} uses a column outside its primary key; a new "
                "partition has only that key as replica identity, so PostgreSQL would reject updates to it",
                f"filter only on the primary key ({', '.join(table.key)}), or list the partitions as separate tables",
            )
        ]
    return []


async def _try_filter(connection: Connection, table: Table, names: Collection[str]) -> str | None:
    """Parse a row filter against the columns in ``names``, and return PostgreSQL's error message if that fails."""
    columns = sql.SQL(", ").join(
        sql.SQL("NULL::{} AS {}").format(sql.SQL(each.type_name), sql.Identifier(each.name))
        for each in table.attributes
        if each.name in names
    )
    query = sql.SQL("EXPLAIN SELECT FROM (SELECT {} OFFSET 0) {} WHERE {}")
    try:
        # Binary results select the extended protocol, which rejects a second statement.
        await connection.execute(
            query.format(columns, sql.Identifier(table.config.table), table.condition), binary=True
        )
    except psycopg.OperationalError:
        raise
    except psycopg.Error as error:
        return error.diag.message_primary
    return None


async def _fetch(connection: Connection, query: str, parameters: Any) -> list[Any]:
    return await (await connection.cursor(row_factory=namedtuple_row).execute(query, parameters)).fetchall()


def _check_settings(server: Any, slot: str) -> Iterator[Problem]:
    if server.is_replica:
        yield Problem("the server is a read-only replica", "connect to the primary")
    if server.wal_level != "logical":
        yield Problem(
            f"wal_level is {server.wal_level}, but must be logical",
            f"ALTER SYSTEM SET wal_level = logical; {_RESTART}",
        )
    if server.is_own_slot is False:
        yield Problem(f"replication slot {slot} belongs to another database or program", "set another slot name")
    # If the slot exists, the active connector may be what uses the last slot and the last WAL sender.
    if server.is_own_slot is None and server.slots >= server.max_slots:
        yield Problem(
            f"no replication slot is free: {server.slots} of {server.max_slots} are in use",
            f"ALTER SYSTEM SET max_replication_slots = {server.max_slots + 4}; {_RESTART}",
        )
    if server.senders >= server.max_senders and not (server.is_own_slot and server.max_senders):
        yield Problem(
            f"no WAL sender is free: {server.senders} of {server.max_senders} are in use",
            f"ALTER SYSTEM SET max_wal_senders = {server.max_senders + 4}; {_RESTART}",
        )


def _check_access(table: Table, role: str) -> Iterator[Problem]:
    if not table.can_use_schema:
        yield Problem(
            f"role {role} cannot use schema {table.schema}", f"GRANT USAGE ON SCHEMA {table.schema} TO {role};"
        )
    if not table.can_select:
        yield Problem(f"role {role} cannot read {table.name}", f"GRANT SELECT ON {table.name} TO {role};")
    if table.hides_rows:
        yield Problem(
            f"row-level security on {table.name} would hide rows from the snapshot", f"ALTER ROLE {role} BYPASSRLS;"
        )


def _check_columns(table: Table) -> Iterator[Problem]:
    config = table.config
    names = [attribute.name for attribute in table.attributes]
    if not table.key:
        if table.kind == "p":
            fix = f"ALTER TABLE {table.name} ADD PRIMARY KEY (...); with unique columns that include the partition key"
        elif "id" in names:
            fix = f"ALTER TABLE {table.name} ADD PRIMARY KEY (id);"
        else:
            fix = f"ALTER TABLE {table.name} ADD COLUMN id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY;"
        yield Problem(f"{table.name} has no primary key", fix)
    if table.has_deferrable_key:
        key = sql.SQL(", ").join(map(sql.Identifier, table.key)).as_string()
        yield Problem(
            f"the primary key of {table.name} is deferrable, so two rows can have the same key within a transaction",
            f"ALTER TABLE {table.name} DROP CONSTRAINT {table.key_name}, ADD PRIMARY KEY ({key});",
        )
    published = {attribute.name for attribute in table.published_attributes}
    for column in dict.fromkeys([*table.key, *(config.columns or ()), *Route(table.template).columns]):
        if column not in names:
            yield Problem(f"{table.name} has no column {column!r}", f"choose from: {', '.join(names)}")
        elif column not in published:
            yield Problem(
                f"column {column!r} of {table.name} is generated, and PostgreSQL does not replicate it",
                "use a primary key without it" if column in table.key else "remove it from the table's settings",
            )
        elif column in table.key and config.columns is not None and column not in config.columns:
            yield Problem(f"the columns of {table.name} omit a part of its primary key", f"add {column!r} to columns")


def check_identity(table: Table) -> Iterator[Problem]:
    """Find what is incompatible with logical replication and ``REPLICA IDENTITY FULL``, which the connector sets."""
    consequence = "with REPLICA IDENTITY FULL, which the connector needs, PostgreSQL would reject updates to it"
    for member in table.members:
        if not member.is_logged:
            yield Problem(f"{member.name} is not written to the WAL", f"ALTER TABLE {member.name} SET LOGGED;")
        for publication in member.column_list_publications:
            yield Problem(
                f"publication {publication} has a column list for {member.name}; {consequence}",
                f"if its subscribers accept all columns: BEGIN; ALTER PUBLICATION {publication} DROP TABLE "
                f"{member.name}; ALTER PUBLICATION {publication} ADD TABLE {member.name}; COMMIT;",
            )
        if any(attribute.generated for attribute in table.attributes):
            for publication in member.publications_without_generated_columns:
                yield Problem(
                    f"publication {publication} omits the generated columns of {member.name}; {consequence}",
                    f"ALTER PUBLICATION {publication} SET (publish_generated_columns = stored);",
                )
    for column in find_virtual_columns(table):
        yield Problem(
            f"{table.name} has the virtual generated column {column!r}; {consequence}",
            "drop the column, and add it again as GENERATED ALWAYS AS (...) STORED",
        )
