"""The definitions of the synced tables, and a fingerprint that detects the changes that replication omits."""

import hashlib
from dataclasses import dataclass
from typing import Any

import msgspec
from psycopg import sql

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connection import Connection
from durable_streams_client.postgres.encoding import RowEncoder
from durable_streams_client.postgres.pgoutput import Column
from durable_streams_client.postgres.type_mapping import TYPES_QUERY, TypeMapper

# The query avoids functions such as pg_partition_tree, which lock tables and ignore the transaction's snapshot.
_QUERY = """
SELECT c.oid, c.relkind = 'p', tree.partition_oids, tree.unlogged, pk.condeferrable,
    (SELECT json_agg(json_build_array(attname, atttypid::bigint) ORDER BY attnum) FROM pg_attribute
     WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''),
    (SELECT json_agg(attname ORDER BY k.n) FROM unnest(pk.conkey) WITH ORDINALITY k(attnum, n), pg_attribute a
     WHERE attrelid = c.oid AND a.attnum = k.attnum),
    tree.without_full_identity,
    -- OIDs and row versions (xmin) also reveal a change that was undone between two polls.
    json_build_array(
        pk.oid,
        tree.partitions,
        -- xmin changes with ALTER COLUMN TYPE ... USING, even if the type stays the same.
        (SELECT json_agg(xmin::text ORDER BY attnum) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0),
        (SELECT json_agg(e.xmin::text ORDER BY e.oid) FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
         JOIN pg_enum e ON enumtypid IN (t.oid, typelem, typbasetype) WHERE attrelid = c.oid AND attnum > 0),
        (SELECT json_build_array(p.oid, p.xmin::text, r.oid)
         FROM pg_publication p JOIN pg_publication_rel r ON prpubid = p.oid
         WHERE pubname = %(publication)s AND prrelid = c.oid))
FROM unnest(%(schemas)s::text[], %(tables)s::text[]) WITH ORDINALITY wanted(schema, name, n)
LEFT JOIN pg_namespace s ON nspname = wanted.schema::name
LEFT JOIN pg_class c ON relnamespace = s.oid AND relname = wanted.name::name
LEFT JOIN pg_constraint pk ON conrelid = c.oid AND contype = 'p'
CROSS JOIN LATERAL (
    WITH RECURSIVE members(oid, attach_xid) AS (
        SELECT c.oid, NULL::text
        UNION ALL
        SELECT inhrelid, i.xmin::text FROM members JOIN pg_inherits i ON inhparent = members.oid WHERE c.relkind = 'p'
    )
    -- relfilenode changes when a partition is truncated, which PostgreSQL does not publish.
    SELECT json_agg(json_build_array(m.oid, m.relfilenode, attach_xid) ORDER BY m.oid) FILTER (WHERE m.oid <> c.oid)
            AS partitions,
        array_agg(m.oid ORDER BY m.oid) FILTER (WHERE m.oid <> c.oid) AS partition_oids,
        min(m.oid::regclass::text) FILTER (WHERE m.relpersistence <> 'p') AS unlogged,
        json_agg(json_build_array(ms.nspname, m.relname)) FILTER (WHERE m.relreplident <> 'f' AND m.relkind <> 'f')
            AS without_full_identity
    FROM members JOIN pg_class m USING (oid) JOIN pg_namespace ms ON ms.oid = m.relnamespace
) tree
ORDER BY wanted.n
"""


@dataclass(frozen=True, slots=True)
class Table:
    """A synced table. ``columns`` are all that PostgreSQL publishes, which excludes generated ones."""

    config: TableConfig
    oid: int
    is_partitioned: bool
    partition_oids: frozenset[int]
    columns: tuple[Column, ...]
    key_columns: tuple[str, ...]

    @property
    def target(self) -> sql.Composable:
        """The table in a query or a publication: with its partitions, but without tables that inherit from it."""
        name = sql.Identifier(self.config.schema, self.config.table)
        return name if self.is_partitioned else sql.SQL("ONLY {}").format(name)

    @property
    def where(self) -> sql.Composable:
        """The ``WHERE`` clause of the row filter, which is empty if there is none."""
        return sql.SQL(f" WHERE ({self.config.where}\n)" if self.config.where else "")

    def select(self, columns: tuple[Column, ...]) -> list[Column]:
        """Return those of ``columns`` that the column list includes."""
        return [column for column in columns if self.config.columns is None or column.name in self.config.columns]

    async def build_encoder(self, connection: Connection, columns: list[Column]) -> RowEncoder:
        """Return an encoder for rows with these columns. Raises ValueError if they lack a key column."""
        cursor = await connection.execute(TYPES_QUERY, {"oids": [column.type_oid for column in columns]})
        types = TypeMapper(await cursor.fetchall(), self.config.json_as_text)
        return RowEncoder(self.config.event_type, columns, self.key_columns, types)


@dataclass(frozen=True, slots=True)
class Catalog:
    """The synced tables at one point in time.

    Attributes:
        tables: The tables, in the order of the configuration.
        without_full_identity: The schema and name of each table or partition that lacks ``REPLICA IDENTITY FULL``.
        fingerprint: A hash that changes whenever the synced rows may have changed without a replicated event.
    """

    tables: tuple[Table, ...]
    without_full_identity: tuple[tuple[str, str], ...]
    fingerprint: str

    def matches(self, fingerprint: str) -> bool:
        """Return whether replication alone keeps a snapshot with this fingerprint up to date."""
        return self.fingerprint == fingerprint and not self.without_full_identity


async def read_catalog(connection: Connection, config: SyncConfig) -> Catalog:
    """Read the definitions of the synced tables. Raises PostgresSyncError if one cannot be synced."""
    parameters = {
        "publication": config.slot_name,
        "schemas": [table.schema for table in config.tables],
        "tables": [table.table for table in config.tables],
    }
    rows = await (await connection.execute(_QUERY, parameters)).fetchall()
    tables: list[Table] = []
    without_full_identity: list[tuple[str, str]] = []
    hashed: dict[str, Any] = {}
    for table, row in zip(config.tables, rows, strict=True):
        oid, is_partitioned, partition_oids, unlogged, is_deferrable, columns, key_columns, relations, _versions = row
        if oid is None:
            raise PostgresSyncError(f"cannot sync {table.name}: it does not exist; remove it from the tables")
        names = {name for name, _ in columns or ()}
        if missing := set(table.columns or ()) - names:
            raise PostgresSyncError(f"cannot sync {table.name}: it has no column {min(missing)!r}; update its columns")
        if not key_columns or not set(key_columns) <= set(table.columns or names):
            raise PostgresSyncError(f"cannot sync {table.name}: it needs a primary key among its synced columns")
        if is_deferrable:
            raise PostgresSyncError(f"cannot sync {table.name}: its primary key is deferrable; make it NOT DEFERRABLE")
        if unlogged:
            raise PostgresSyncError(
                f"cannot sync {table.name}: {unlogged} is not written to the WAL; run ALTER TABLE {unlogged} SET LOGGED"
            )
        published = tuple(Column(name, type_oid) for name, type_oid in columns)
        tables.append(Table(table, oid, is_partitioned, frozenset(partition_oids or ()), published, tuple(key_columns)))
        without_full_identity += map(tuple, relations or ())
        hashed[table.event_type] = [sorted(table.columns or ()), table.where, table.json_as_text, row]
    fingerprint = hashlib.sha256(msgspec.json.encode(hashed, order="sorted")).hexdigest()[:16]
    return Catalog(tuple(tables), tuple(without_full_identity), fingerprint)
