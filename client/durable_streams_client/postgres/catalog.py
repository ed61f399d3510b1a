"""The definitions of the synced tables, and a version that detects the changes that replication omits.

The connector polls the catalog continuously, so the query avoids functions that lock tables, such as
``pg_partition_tree`` and ``pg_get_expr``.
"""

import hashlib

import msgspec
from psycopg import sql

from durable_streams_client.postgres.config import SyncConfig, TableConfig
from durable_streams_client.postgres.connection import Connection
from durable_streams_client.postgres.encoding import RowEncoder
from durable_streams_client.postgres.pgoutput import Column
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.type_mapping import TYPES_QUERY, TypeMapper

GENERATED_COLUMNS_VERSION = 180000
"""The first version of PostgreSQL that can publish stored generated columns, and that insists on it."""

# Types with an OID below 16384 are built in, and never change.
_ATTRIBUTES = """
SELECT attname AS name, atttypid::bigint AS type_oid,
    concat(format_type(atttypid, atttypmod), (SELECT ' COLLATE ' || attcollation::regcollation FROM pg_type
        WHERE oid = atttypid AND typtype = 'd' AND typcollation <> attcollation)) AS type_name,
    attnum AS number, attgenerated::text AS generated, a.xmin::text AS xmin, nested.*
FROM pg_attribute a, LATERAL (
    WITH RECURSIVE types(oid) AS (
        SELECT a.atttypid WHERE a.atttypid >= 16384
        UNION
        SELECT child FROM types JOIN pg_type t USING (oid), LATERAL (
            VALUES (t.typbasetype), (t.typelem)
            UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
            UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
        ) children(child) WHERE child >= 16384
    )
    SELECT ARRAY(SELECT concat_ws('/', attrelid, attnum, atttypid) FROM types JOIN pg_type USING (oid)
            JOIN pg_attribute ON attrelid = typrelid AND attnum > 0 ORDER BY 1) AS fields,
        ARRAY(SELECT concat_ws('/', e.oid, e.xmin) FROM types JOIN pg_enum e ON enumtypid = types.oid) AS labels
) nested
WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_MEMBERS = """
WITH RECURSIVE members(oid, attach_xid) AS (
    SELECT c.oid, ''
    UNION ALL
    SELECT inhrelid, i.xmin::text FROM members JOIN pg_inherits i ON inhparent = members.oid WHERE c.relkind = 'p'
)
SELECT m.oid::bigint, format('%%I.%%I', ms.nspname, m.relname) AS name, m.relfilenode::bigint AS filenode, attach_xid,
    m.relpersistence = 'p' AS is_logged, m.relreplident = 'f' OR m.relkind = 'f' AS has_full_identity,
    ARRAY(SELECT DISTINCT quote_ident(pubname) FROM pg_publication_rel JOIN pg_publication other ON other.oid = prpubid
        WHERE prattrs IS NOT NULL AND (pubupdate OR pubdelete) AND pubname <> %(publication)s
        AND (prrelid = m.oid OR m.oid = c.oid AND prrelid = ANY(ancestors.oids))) AS column_list_publications,
    ARRAY(SELECT quote_ident(o.pubname) FROM pg_publication o
        WHERE to_json(o) ->> 'pubgencols' = 'n' AND (o.pubupdate OR o.pubdelete) AND o.pubname <> %(publication)s
        AND (o.puballtables OR o.oid IN (
            SELECT prpubid FROM pg_publication_rel WHERE prrelid = m.oid OR prrelid = ANY(ancestors.oids)
            UNION SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = m.relnamespace
        ))) AS publications_without_generated_columns
FROM members JOIN pg_class m USING (oid) JOIN pg_namespace ms ON ms.oid = m.relnamespace ORDER BY m.oid <> c.oid, m.oid
"""
_UNSYNCED_CHILDREN = """
SELECT FROM pg_inherits JOIN pg_class child ON child.oid = inhrelid JOIN pg_namespace cs ON cs.oid = child.relnamespace
WHERE inhparent = c.oid AND (cs.nspname, child.relname) NOT IN (
    SELECT * FROM unnest(%(schemas)s::text[]::name[], %(tables)s::text[]::name[])
)
"""
_QUERY = f"""
SELECT to_json(t) FROM unnest(%(schemas)s::text[], %(tables)s::text[]) WITH ORDINALITY wanted(schema, name, n)
LEFT JOIN LATERAL (
    SELECT c.oid::bigint, format('%%I.%%I', nspname, relname) AS name, quote_ident(nspname) AS schema,
        relkind::text AS kind, has_schema_privilege(s.oid, 'USAGE') AS can_use_schema,
        has_table_privilege(c.oid, 'SELECT') AS can_select, row_security_active(c.oid) AS hides_rows,
        ancestors.oids::bigint[] AS ancestors, coalesce(condeferrable, false) AS has_deferrable_key,
        coalesce(quote_ident(conname), '') AS key_name, coalesce(pk.oid, 0)::bigint AS key_oid,
        ARRAY(SELECT attname FROM unnest(conkey) WITH ORDINALITY k(number, position)
            JOIN pg_attribute ON attrelid = c.oid AND attnum = number ORDER BY position) AS key,
        ARRAY(SELECT DISTINCT opcnamespace::regnamespace::text FROM pg_index
            JOIN pg_opclass o ON o.oid = ANY(indclass) WHERE indexrelid = conindid) AS operator_schemas,
        ARRAY(SELECT to_json(a) FROM ({_ATTRIBUTES}) a) AS attributes,
        ARRAY(SELECT to_json(m) FROM ({_MEMBERS}) m) AS members,
        relkind = 'r' AND EXISTS ({_UNSYNCED_CHILDREN}) AS has_unsynced_children,
        is_published_with_schema, relispartition AND (includes_schemas OR EXISTS (
            SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = ANY(ancestors.oids)
        )) AS has_published_ancestor,
        r.oid IS NOT NULL AS is_listed, r.prattrs IS NOT NULL AS has_column_list, r.prqual IS NOT NULL AS has_filter,
        -- A table that is not listed can be unlogged or a partition for a while, and its changes are then not sent.
        concat_ws('/', p.oid, p.xmin, r.oid, CASE WHEN includes_schemas THEN c.xmin END) AS publication_version
    FROM pg_namespace s JOIN pg_class c ON relnamespace = s.oid AND relname = wanted.name::name
    LEFT JOIN pg_constraint pk ON conrelid = c.oid AND contype = 'p'
    LEFT JOIN pg_publication p ON pubname = %(publication)s
    LEFT JOIN pg_publication_rel r ON prpubid = p.oid AND prrelid = c.oid
    CROSS JOIN LATERAL (
        WITH RECURSIVE parents(oid) AS (
            SELECT c.oid WHERE c.relispartition
            UNION ALL SELECT inhparent FROM parents JOIN pg_inherits ON inhrelid = parents.oid
        )
        SELECT ARRAY(SELECT oid FROM parents WHERE oid <> c.oid) AS oids
    ) ancestors
    CROSS JOIN LATERAL (
        SELECT (puballtables OR bool_or(pnnspid = s.oid)) IS TRUE AS is_published_with_schema,
            (puballtables OR count(*) > 0) IS TRUE AS includes_schemas
        FROM pg_publication_namespace WHERE pnpubid = p.oid
    ) schemas
    WHERE nspname = wanted.schema::name
) t ON true
ORDER BY wanted.n
"""  # noqa: S608 (It interpolates only constants.)


class Attribute(msgspec.Struct, frozen=True):
    """A column in the catalog.

    Attributes:
        type_name: The type in a cast. It includes the column's collation if that conflicts with the one of a domain.
        generated: ``s`` for a stored generated column, ``v`` for a virtual one, and otherwise empty.
        xmin: The transaction that last altered the column.
        fields: The attributes of all composite types that the column's type contains.
        labels: The version of each label of all enum types that it contains.
    """

    name: str
    type_oid: int
    type_name: str
    number: int
    generated: str
    xmin: str
    fields: tuple[str, ...]
    labels: frozenset[str]


class TableMember(msgspec.Struct, frozen=True):
    """A synced table or one of its partitions. ``name`` is qualified and quoted."""

    oid: int
    name: str
    filenode: int
    attach_xid: str
    is_logged: bool
    has_full_identity: bool
    column_list_publications: tuple[str, ...]
    publications_without_generated_columns: tuple[str, ...]

    @property
    def version(self) -> str:
        """A text that changes when a partition is reattached or truncated. PostgreSQL publishes neither."""
        return f"{self.oid}/{self.filenode}/{self.attach_xid}"


class TableVersion(msgspec.Struct, frozen=True):
    """The properties of a table whose changes can alter its synced rows without a replicated event.

    Attributes:
        definition: A hash of the configuration, the synced columns, their types and the publication.
        filenode: The table's file, which changes when PostgreSQL rewrites or truncates the table.
        column_xmins: The transactions that last altered the columns.
        partitions: The versions of the partitions.
        selection: The synced columns, the filter and the route.
    """

    definition: str
    filenode: int
    column_xmins: frozenset[str]
    partitions: frozenset[str]
    selection: frozenset[str]

    def preserves_rows_of(self, old: TableVersion) -> bool:
        """Return whether replication alone has kept the rows right since ``old``, if new partitions were empty."""
        # ALTER COLUMN TYPE ... USING changes both. VACUUM FULL changes only the file, and SET DEFAULT only the column.
        is_converted = self.filenode != old.filenode and self.column_xmins != old.column_xmins
        return self.definition == old.definition and old.partitions <= self.partitions and not is_converted


class Table(msgspec.Struct, frozen=True):
    """A synced table in the catalog. ``name``, ``schema`` and ``key_name`` are quoted.

    Attributes:
        key_oid: The primary key constraint. While another one was in place, two rows may have had the same key.
        operator_schemas: The schemas that contain the comparison operators of the primary key.
        members: The table itself, followed by its partitions.
        has_unsynced_children: Whether a table that is not in the configuration inherits from this one.
        is_published_with_schema: Whether the publication includes the whole schema or database, and so all rows.
        has_published_ancestor: Whether the table is a partition whose changes may be published under another table.
        is_listed: Whether the publication lists the table itself.
    """

    config: TableConfig
    template: str
    server_version: int
    oid: int
    name: str
    schema: str
    kind: str
    can_use_schema: bool
    can_select: bool
    hides_rows: bool
    ancestors: tuple[int, ...]
    has_deferrable_key: bool
    key_name: str
    key_oid: int
    key: tuple[str, ...]
    operator_schemas: tuple[str, ...]
    attributes: tuple[Attribute, ...]
    members: tuple[TableMember, ...]
    has_unsynced_children: bool
    is_published_with_schema: bool
    has_published_ancestor: bool
    is_listed: bool
    has_column_list: bool
    has_filter: bool
    publication_version: str

    @property
    def has_full_identity(self) -> bool:
        """Whether the table and all its partitions have ``REPLICA IDENTITY FULL``."""
        return all(member.has_full_identity for member in self.members)

    @property
    def target(self) -> sql.Composable:
        """The table in a query or a publication: with its partitions, but without tables that inherit from it."""
        return sql.SQL(self.name if self.kind == "p" else f"ONLY {self.name}")

    @property
    def condition(self) -> sql.Composable:
        """The row filter in parentheses. It is ``(true)`` if there is none."""
        return sql.SQL(f"({self.config.where}\n)" if self.config.where else "(true)")

    @property
    def published_attributes(self) -> list[Attribute]:
        """The columns that PostgreSQL can publish."""
        kinds = ("", "s") if self.server_version >= GENERATED_COLUMNS_VERSION else ("",)
        return [attribute for attribute in self.attributes if attribute.generated in kinds]

    @property
    def columns(self) -> list[Column]:
        """The columns that the connector needs: the synced ones, and those of the route."""
        return [Column(each.name, each.type_oid) for each in self.published_attributes if self.needs(each.name)]

    @property
    def version(self) -> TableVersion:
        """The version of the definition."""
        config = self.config
        needed = [each for each in self.published_attributes if self.needs(each.name)]
        selection = {f"column {each.name}" for each in needed if config.columns is None or each.name in config.columns}
        selection |= {f"where {config.where}", f"stream {self.template}"}
        if config.where:  # While the publication was different, it may have sent rows that the filter excludes.
            selection.add(f"publication {self.publication_version}")
        columns = [(each.number, each.name, each.type_oid, each.fields, sorted(each.labels)) for each in needed]
        key = (self.key_oid, self.key)
        definition = (sorted(selection), config.json_as_text, self.oid, key, columns, self.publication_version)
        return TableVersion(
            hashlib.sha256(msgspec.json.encode(definition)).hexdigest()[:16],
            self.members[0].filenode,
            frozenset(f"{each.number}/{each.xmin}" for each in self.attributes),
            frozenset(member.version for member in self.members[1:]),
            frozenset(selection),
        )

    def needs(self, column: str) -> bool:
        """Return whether a column is synced or is part of the route."""
        return self.config.columns is None or column in self.config.columns or f"{{{column}}}" in self.template

    async def build_encoder(self, connection: Connection, columns: list[Column]) -> RowEncoder:
        """Return an encoder for rows with these columns. Raises ValueError if they lack a key or route column."""
        cursor = await connection.execute(TYPES_QUERY, {"oids": [column.type_oid for column in columns]})
        types = TypeMapper(await cursor.fetchall(), self.config.json_as_text)
        return RowEncoder(self.config.event_type, columns, self.key, types, Route(self.template), self.config.columns)


async def read_tables(connection: Connection, config: SyncConfig) -> list[tuple[TableConfig, Table | None]]:
    """Return each configured table with its definition, or with None if it does not exist."""
    parameters = {
        "publication": config.slot_name,
        "schemas": [table.schema for table in config.tables],
        "tables": [table.table for table in config.tables],
    }
    rows = await (await connection.execute(_QUERY, parameters)).fetchall()
    tables: list[tuple[TableConfig, Table | None]] = []
    for table, (row,) in zip(config.tables, rows, strict=True):
        template = (table.stream or config.stream).strip("/")
        context = {"config": table, "template": template, "server_version": connection.info.server_version}
        tables.append((table, row and msgspec.convert(row | context, Table)))
    return tables
