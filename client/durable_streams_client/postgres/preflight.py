"""Checks of the server, the role and the tables that run before a connector changes anything.

Besides the connector's own requirements, they reject every known configuration in which ``REPLICA IDENTITY FULL`` or a
row filter would make PostgreSQL reject the application's updates and deletes.
"""

import difflib
import re
import shlex
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import namedtuple_row

from durable_streams_client.errors import PreflightError
from durable_streams_client.errors import PreflightProblem as Problem
from durable_streams_client.postgres import dsn
from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connection import Connection

_MIN_VERSION = 150000
_RESTART = "then restart PostgreSQL"
_KINDS = {"v": "a view", "m": "a materialized view", "f": "a foreign table"}

_SERVER = """
SELECT current_setting('wal_level') AS wal_level, pg_is_in_recovery() AS is_replica,
    current_setting('max_replication_slots')::int AS max_slots, (SELECT count(*) FROM pg_replication_slots) AS slots,
    current_setting('max_wal_senders')::int AS max_senders, (SELECT count(*) FROM pg_stat_replication) AS senders,
    (SELECT coalesce(database = current_database() AND plugin = 'pgoutput', false)
        FROM pg_replication_slots WHERE slot_name = %(slot)s) AS is_own_slot,
    (SELECT pg_has_role(pubowner, 'USAGE') FROM pg_publication WHERE pubname = %(slot)s) AS owns_publication,
    (SELECT rolsuper OR rolreplication FROM pg_roles WHERE rolname = current_user) AS can_replicate,
    has_database_privilege(current_database(), 'CREATE') AS can_create,
    quote_ident(current_user) AS role, quote_ident(current_database()) AS database, quote_ident(%(slot)s) AS publication
"""
_TABLE = """
SELECT c.oid, format('%%I.%%I', nspname, relname) AS name, quote_ident(nspname) AS schema, relkind::text AS kind,
    has_schema_privilege(n.oid, 'USAGE') AS can_use_schema, has_table_privilege(c.oid, 'SELECT') AS can_select,
    row_security_active(c.oid) AND (relforcerowsecurity OR pg_has_role(relowner, 'USAGE')) AS hides_rows,
    ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid) WHERE relid <> c.oid) AS ancestors,
    condeferrable AS has_deferrable_key, quote_ident(conname) AS key_name,
    ARRAY(SELECT attname::text FROM unnest(conkey) WITH ORDINALITY k(number, position)
        JOIN pg_attribute ON attrelid = c.oid AND attnum = number ORDER BY position) AS key,
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
        ORDER BY attnum) AS columns,
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped)
        AS generated
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
LEFT JOIN pg_constraint ON conrelid = c.oid AND contype = 'p'
WHERE nspname = %s AND relname = %s
"""
_TABLE_NAMES = """
SELECT format('%I.%I', schemaname, tablename) AS name, tablename::text AS table FROM pg_tables
WHERE schemaname NOT IN ('pg_catalog', 'information_schema') ORDER BY schemaname <> 'public', 1 LIMIT 10000
"""
_TABLE_AND_PARTITIONS = """
SELECT format('%%I.%%I', nspname, relname) AS name, relpersistence = 'p' AS is_logged,
    pg_has_role(relowner, 'USAGE') AS is_owned, quote_ident(rolname) AS owner, rolsuper AS has_superuser_owner,
    ARRAY(SELECT DISTINCT quote_ident(pubname) FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid
        WHERE prattrs IS NOT NULL AND (pubupdate OR pubdelete) AND pubname <> %(slot)s
        AND (prrelid = c.oid OR c.oid = %(oid)s AND prrelid IN (SELECT relid FROM pg_partition_ancestors(c.oid)))
    ) AS column_list_publications
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_roles r ON r.oid = relowner
WHERE c.oid = %(oid)s OR c.oid IN (SELECT relid FROM pg_partition_tree(%(oid)s::oid::regclass))
ORDER BY 1
"""
_FILTER_COLUMNS = """
SELECT attname::text AS name FROM pg_publication p JOIN pg_publication_rel r ON prpubid = p.oid
JOIN pg_depend ON classid = 'pg_publication_rel'::regclass AND objid = r.oid AND refobjid = prrelid
JOIN pg_attribute ON attrelid = prrelid AND attnum = refobjsubid
WHERE pubname = %s
"""


async def check(config: SyncConfig) -> None:
    """Check that a connector can sync ``config``. This leaves the database unchanged.

    Raises:
        PreflightError: At least one check failed. It lists all of them.
        psycopg.OperationalError: The server is unavailable, so a retry may succeed.
        ValueError: The DSN is malformed.
    """
    try:
        connection = await dsn.connect(config.dsn, client_encoding="UTF8")
    except psycopg.OperationalError as error:
        if problem := _diagnose_rejection(" ".join(str(error).split())):
            raise PreflightError([problem]) from None
        raise
    async with connection:
        problems = [problem async for problem in _Checker(connection, config).find_problems()]
    if problems:
        raise PreflightError(list(dict.fromkeys(problems)))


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


class _Checker:
    """The checks that need a connection."""

    def __init__(self, connection: Connection, config: SyncConfig) -> None:
        self._connection, self._config = connection, config

    async def find_problems(self) -> AsyncIterator[Problem]:
        version = self._connection.info.server_version
        if version < _MIN_VERSION:  # The other checks use catalogs of version 15.
            yield Problem(f"the server runs PostgreSQL {version // 10000}", "upgrade to PostgreSQL 15 or later")
            return
        await self._connection.execute("SET lock_timeout = '2s'")
        (server,) = await self._fetch(_SERVER, {"slot": self._config.slot_name})
        for problem in _check_server(server, self._config.slot_name):
            yield problem
        if not server.can_replicate and not await self._try_replication():
            yield Problem(
                f"role {server.role} lacks the REPLICATION attribute",
                f"ALTER ROLE {server.role} REPLICATION; (on Amazon RDS: GRANT rds_replication TO {server.role};)",
            )
        found = [(config, await self._fetch(_TABLE, (config.schema, config.table))) for config in self._config.tables]
        names = {table.oid: table.name for _, rows in found for table in rows}
        for config, rows in found:
            if not rows:
                yield Problem(
                    f"table {config.name} does not exist in database {server.database}",
                    await self._suggest_table(config),
                )
                continue
            (table,) = rows
            if table.kind not in ("r", "p"):
                kind = _KINDS.get(table.kind, "not a table")
                yield Problem(f"{table.name} is {kind}, which has no changes to replicate", "sync its tables instead")
                continue
            for parent in (names[oid] for oid in table.ancestors if oid in names):
                yield Problem(f"{table.name} is a partition of {parent}", "list only one of the two tables")
            members = await self._fetch(_TABLE_AND_PARTITIONS, {"oid": table.oid, "slot": self._config.slot_name})
            for problem in (
                *_check_access(table, members, server.role),
                *_check_columns(table, config),
                *_check_identity(table, members, version),
            ):
                yield problem
            if config.where and (filter_problem := await self._check_filter(table, config.where)):
                yield filter_problem

    async def _suggest_table(self, config: TableConfig) -> str:
        """Return the fix for a missing table: the most similar name, quoted for both a shell and TOML."""
        tables = await self._fetch(_TABLE_NAMES, None)
        for match in difflib.get_close_matches(config.table.lower(), [row.table.lower() for row in tables], n=1):
            name = next(row.name for row in tables if row.table.lower() == match)
            return f"did you mean {shlex.quote(name)}?"
        return "create the table, or correct its name or the database in the DSN"

    async def _try_replication(self) -> bool:
        """Return whether the role may replicate anyway. Managed services grant that by role membership."""
        try:
            connection = await dsn.connect(self._config.dsn, replication="database")
        except psycopg.OperationalError:
            return False
        await connection.close()
        return True

    async def _check_filter(self, table: Any, where: str) -> Problem | None:
        """Let PostgreSQL validate a row filter, in a publication that is never committed."""
        name = f"durable_streams_preflight_{self._connection.info.backend_pid}"
        target = sql.SQL("ONLY {} WHERE ({}\n)").format(sql.SQL(table.name), sql.SQL(where))
        publish = sql.SQL("CREATE PUBLICATION {} FOR TABLE {} WITH (publish_via_partition_root = true)")
        used: list[Any] = []
        try:
            async with self._connection.transaction(force_rollback=True):
                # Binary results select the extended protocol, which rejects a second statement, such as COMMIT.
                await self._connection.execute(publish.format(sql.Identifier(name), target), binary=True)
                used = await self._fetch(_FILTER_COLUMNS, (name,))
        except (psycopg.errors.InsufficientPrivilege, psycopg.errors.ReadOnlySqlTransaction):
            return Problem(
                f"the row filter of {table.name} cannot be checked",
                "connect to the primary as a role that owns the table and has the CREATE privilege on the database",
            )
        except psycopg.OperationalError as error:
            # A long VACUUM must not keep a connector from resuming. Publishing validates a changed filter anyway.
            if isinstance(error, psycopg.errors.LockNotAvailable) and table.kind != "p":
                return None
            raise
        except psycopg.Error as error:
            reason = "; ".join(filter(None, (error.diag.message_primary, error.diag.message_detail)))
            return Problem(
                f"the row filter of {table.name} is invalid: {reason}",
                "use only the table's columns, constants, and immutable built-in functions, operators and types",
            )
        if table.kind == "p" and (others := [column.name for column in used if column.name not in table.key]):
            return Problem(
                f"the row filter of the partitioned table {table.name} uses {', '.join(others)}; a new partition has "
                "only its primary key as replica identity, so PostgreSQL would reject updates to it",
                f"filter only on the primary key ({', '.join(table.key)}), or list the partitions as separate tables",
            )
        return None

    async def _fetch(self, query: str, parameters: Any) -> list[Any]:
        cursor = self._connection.cursor(row_factory=namedtuple_row)
        return await (await cursor.execute(query, parameters)).fetchall()


def _check_server(server: Any, slot: str) -> Iterator[Problem]:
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
    if server.owns_publication is None and not server.can_create:
        yield Problem(
            f"role {server.role} cannot create a publication",
            f"GRANT CREATE ON DATABASE {server.database} TO {server.role};",
        )
    if server.owns_publication is False:
        yield Problem(
            f"role {server.role} does not own publication {server.publication}",
            f"ALTER PUBLICATION {server.publication} OWNER TO {server.role};",
        )


def _check_access(table: Any, members: list[Any], role: str) -> Iterator[Problem]:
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
    for member in members:
        if not member.is_owned:
            # Changing the owner would take privileges away from the application, unless it is a superuser.
            yield Problem(
                f"role {role} must own {member.name} to publish it and to set its replica identity",
                f"ALTER TABLE {member.name} OWNER TO {role};"
                if member.has_superuser_owner
                else f"GRANT {member.owner} TO {role};",
            )
        if not member.is_logged:
            yield Problem(f"{member.name} is not written to the WAL", f"ALTER TABLE {member.name} SET LOGGED;")


def _check_columns(table: Any, config: TableConfig) -> Iterator[Problem]:
    if not table.key:
        yield Problem(
            f"{table.name} has no primary key",
            f"ALTER TABLE {table.name} ADD PRIMARY KEY (...); with unique columns that include the partition key"
            if table.kind == "p"
            else f"ALTER TABLE {table.name} ADD PRIMARY KEY (id);"
            if "id" in table.columns
            else f"ALTER TABLE {table.name} ADD COLUMN id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY;",
        )
    if table.has_deferrable_key:
        key = sql.SQL(", ").join(map(sql.Identifier, table.key)).as_string()
        yield Problem(
            f"the primary key of {table.name} is deferrable, so two rows can have the same key within a transaction",
            f"ALTER TABLE {table.name} DROP CONSTRAINT {table.key_name}, ADD PRIMARY KEY ({key});",
        )
    for column in dict.fromkeys([*table.key, *(config.columns or ())]):
        if column not in table.columns:
            yield Problem(f"{table.name} has no column {column!r}", f"choose from: {', '.join(table.columns)}")
        elif column in table.generated:
            yield Problem(
                f"column {column!r} of {table.name} is generated, and PostgreSQL does not replicate it",
                "use a primary key without it" if column in table.key else "remove it from the table's columns",
            )
        elif config.columns is not None and column not in config.columns:
            yield Problem(f"the columns of {table.name} omit a part of its primary key", f"add {column!r} to columns")


def _check_identity(table: Any, members: list[Any], version: int) -> Iterator[Problem]:
    """Find what is incompatible with ``REPLICA IDENTITY FULL``, which the connector sets."""
    consequence = "with REPLICA IDENTITY FULL, which the connector needs, PostgreSQL would reject updates to it"
    for member in members:
        for publication in member.column_list_publications:
            yield Problem(
                f"publication {publication} has a column list for {member.name}; {consequence}",
                f"if its subscribers accept all columns: BEGIN; ALTER PUBLICATION {publication} DROP TABLE "
                f"{member.name}; ALTER PUBLICATION {publication} ADD TABLE {member.name}; COMMIT;",
            )
    for column in table.generated if version >= 180000 else ():
        yield Problem(
            f"{table.name} has the generated column {column!r}; {consequence}",
            "replace it with an ordinary column that a trigger maintains",
        )
