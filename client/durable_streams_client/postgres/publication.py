"""The statements that make the publication and the replica identities match the configuration."""

import logging
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import psycopg
from psycopg import sql

from durable_streams_client.errors import PreflightProblem as Problem
from durable_streams_client.postgres.catalog import GENERATED_COLUMNS_VERSION, Table
from durable_streams_client.postgres.connection import Connection

_STATE = """
SELECT oid, pubinsert AND pubupdate AND pubdelete AND pubtruncate AND pubviaroot
        AND coalesce(to_json(p) ->> 'pubgencols', 's') = 's',
    ARRAY(SELECT prrelid::regclass::text FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid <> ALL(%s::oid[]))
FROM pg_publication p WHERE pubname = %s
"""
_FILTER = """
SELECT pg_get_expr(prqual, prrelid) FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid
WHERE pubname = %s AND prrelid = %s
"""

log = logging.getLogger(__name__)


class PublicationState(NamedTuple):
    """The publication's OID (0 if it is missing), whether its options are right, and the tables to remove from it."""

    oid: int
    has_options: bool
    extra_tables: list[str]


class Publication:
    """The connector's publication.

    Each statement is a transaction of its own, so a connector that is paused holds no lock.
    """

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._identifier = sql.Identifier(name)

    async def read_state(self, tables: Sequence[Table]) -> PublicationState:
        """Read the state of the publication, given the tables that it should have."""
        cursor = await self._connection.execute(_STATE, ([table.oid for table in tables], self._name))
        return PublicationState(*(await cursor.fetchone() or (0, False, [])))

    def plan_options(self, state: PublicationState) -> Iterator[sql.Composed]:
        """Yield the statement, if any is needed, that creates the publication or corrects its options."""
        options = "publish = 'insert, update, delete, truncate', publish_via_partition_root = true"
        if self._connection.info.server_version >= GENERATED_COLUMNS_VERSION:
            # Otherwise, PostgreSQL rejects the application's updates as soon as a table gets a generated column.
            options += ", publish_generated_columns = stored"
        if not state.has_options:
            statement = "ALTER PUBLICATION {} SET ({})" if state.oid else "CREATE PUBLICATION {} WITH ({})"
            yield sql.SQL(statement).format(self._identifier, sql.SQL(options))

    def plan_identity(self, table: Table) -> Iterator[sql.Composed]:
        """Yield the statements that set ``REPLICA IDENTITY FULL`` where it is missing."""
        for member in table.members:
            if not member.has_full_identity:
                yield sql.SQL("ALTER TABLE ONLY {} REPLICA IDENTITY FULL").format(sql.SQL(member.name))

    def plan_removal(self, name: str) -> sql.Composed:
        """Return the statement that removes a table, given by its quoted name."""
        return sql.SQL("ALTER PUBLICATION {} DROP TABLE ONLY {}").format(self._identifier, sql.SQL(name))

    async def plan_table(self, table: Table) -> list[sql.Composed]:
        """Return the statements that publish a table with its filter, or none if it is published that way."""
        if await self._is_published(table):
            return []
        target = table.target + sql.SQL(" WHERE ") + table.condition if table.config.where else table.target
        add = sql.SQL("ALTER PUBLICATION {} ADD TABLE {}").format(self._identifier, target)
        # The identity comes first: a row filter on columns outside of it makes the application's updates fail.
        return [*([self.plan_removal(table.name)] if table.is_listed else []), *self.plan_identity(table), add]

    async def execute(self, statements: Sequence[sql.Composed]) -> list[Problem]:
        """Run statements until PostgreSQL rejects one, and return that problem.

        Raises:
            psycopg.errors.LockNotAvailable: Another session uses a table. The caller should try again later.
        """
        texts = [statement.as_string(self._connection) for statement in statements]
        for index, statement in enumerate(statements):
            try:
                # Binary results select the extended protocol, which rejects a second statement in a row filter.
                await self._connection.execute(statement, binary=True)
            except psycopg.OperationalError:
                raise
            except psycopg.Error as error:
                reason = "; ".join(filter(None, (error.diag.message_primary, error.diag.message_detail)))
                fix = "use only the table's columns, constants, and immutable built-in functions in the row filter"
                if isinstance(error, psycopg.errors.InsufficientPrivilege):
                    fix = f"run as an administrator (postgres setup prints all statements): {'; '.join(texts[index:])};"
                return [Problem(f"cannot run {' '.join(texts[index].split())}: {reason}", fix)]
            log.info("changed the database", extra={"fields": {"statement": texts[index]}})
        return []

    async def _is_published(self, table: Table) -> bool:
        if table.has_column_list or not (table.is_listed or table.is_published_with_schema):
            return False
        if not table.has_filter or not table.config.where:
            return table.has_filter == bool(table.config.where)
        # PostgreSQL stores a filter as a tree, so the planner has to tell whether the two texts are equivalent.
        row = await (await self._connection.execute(_FILTER, (self._name, table.oid))).fetchone()
        if row is None or row[0] is None:
            return False
        explain = sql.SQL("EXPLAIN (VERBOSE, FORMAT JSON) SELECT {}, {} FROM ONLY {}")
        query = explain.format(table.condition, sql.SQL(row[0]), sql.SQL(table.name))
        ((plans,),) = await (await self._connection.execute(query, binary=True)).fetchall()
        return len(set(plans[0]["Plan"]["Output"])) == 1
