"""The version of a table in a real PostgreSQL: which migrations need a snapshot, and which do not."""

import pytest

from durable_streams_client.postgres import TableConfig
from tests.client.postgres.tables import read_table
from tests.support.postgres import Database

pytestmark = pytest.mark.nightly(part="postgres")

SCHEMA = """
CREATE TYPE mood AS ENUM ('ok');
CREATE TYPE phase AS ENUM ('first');
CREATE TYPE pair AS (n int, mood mood);
CREATE DOMAIN pairs AS pair[];
CREATE TYPE phases AS RANGE (subtype = phase);
CREATE TYPE unused AS ENUM ('a');
CREATE TABLE t (id int PRIMARY KEY, body varchar(10), nested pairs, span phases, org int, secret unused);
INSERT INTO t VALUES (1, 'a');
CREATE PUBLICATION s FOR TABLE t;
"""
PARTITIONED = """
CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10) PARTITION BY RANGE (id);
CREATE TABLE leaf PARTITION OF low DEFAULT;
"""
COLUMNS = ["id", "body", "nested", "span"]
ROUTED = TableConfig("t", COLUMNS, stream="org/{org}")


async def needs_snapshot(database: Database, migration: str, config: TableConfig) -> bool:
    old = await read_table(database.dsn, config)
    database.execute(migration)
    return not (await read_table(database.dsn, config)).version.preserves_rows_of(old.version)


async def test_migrations_that_keep_the_synced_values_need_no_snapshot(database: Database) -> None:
    database.execute(SCHEMA)
    for migration in (
        "UPDATE t SET body = 'b'",
        "VACUUM FULL t",
        "ANALYZE t",
        "TRUNCATE t",
        "CREATE INDEX ON t (body)",
        "GRANT SELECT (body) ON t TO PUBLIC",
        "ALTER TABLE t ALTER body SET DEFAULT 'x'",
        "ALTER TABLE t ALTER body SET NOT NULL",
        "ALTER TABLE t ALTER body TYPE varchar(20)",
        "ALTER TABLE t ADD CHECK (id > 0)",
        "ALTER TABLE t ADD excluded int DEFAULT 1",
        "ALTER TYPE pair RENAME ATTRIBUTE n TO m",
        "ALTER TYPE unused RENAME VALUE 'a' TO 'b'",
        "ALTER TABLE t DROP secret",
        "CREATE TABLE other (id int); ALTER PUBLICATION s ADD TABLE other",
    ):
        assert not await needs_snapshot(database, migration, ROUTED), migration


async def test_migrations_that_change_values_without_events_need_a_snapshot(database: Database) -> None:
    database.execute(SCHEMA)
    for migration in (
        "ALTER TABLE t ALTER body TYPE text",
        "ALTER TABLE t ALTER body TYPE text USING upper(body)",
        "ALTER TABLE t DROP body, ADD body text",
        "ALTER TABLE t DROP org, ADD org int DEFAULT 1",
        "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (id, org)",
        "ALTER TYPE mood ADD VALUE 'bad'",  # It may have been used and renamed since the last poll.
        "ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'",
        "ALTER TYPE phase RENAME VALUE 'first' TO 'last'",
        "ALTER TYPE pair ADD ATTRIBUTE extra int",
        "ALTER TYPE pair DROP ATTRIBUTE n",
        "ALTER PUBLICATION s DROP TABLE t; ALTER PUBLICATION s ADD TABLE t",
        "ALTER PUBLICATION s SET (publish = 'insert'); ALTER PUBLICATION s SET (publish = 'insert, update, delete')",
        "ALTER TABLE t RENAME TO old; CREATE TABLE t (LIKE old INCLUDING ALL)",
    ):
        assert await needs_snapshot(database, migration, ROUTED), migration


async def test_every_column_counts_without_a_column_list(database: Database) -> None:
    database.execute(SCHEMA)
    for change in ("ADD extra int", "RENAME extra TO other", "DROP other"):
        assert await needs_snapshot(database, f"ALTER TABLE t {change}", TableConfig("t")), change


async def test_partitions_need_a_snapshot_if_rows_leave_without_events(database: Database) -> None:
    database.execute(PARTITIONED)
    for migration, expected in (
        ("CREATE TABLE high PARTITION OF t FOR VALUES FROM (10) TO (20)", False),
        ("TRUNCATE leaf", True),
        ("ALTER TABLE low DETACH PARTITION leaf; ALTER TABLE low ATTACH PARTITION leaf DEFAULT", True),
        ("DROP TABLE high", True),
    ):
        assert await needs_snapshot(database, migration, TableConfig("t")) == expected, migration


async def test_new_settings_need_a_snapshot_and_exclusions_shrink_the_selection(database: Database) -> None:
    database.execute(SCHEMA)
    old = (await read_table(database.dsn, ROUTED)).version
    for config, may_exclude in (
        (TableConfig("t", [*COLUMNS, "org"], stream="org/{org}"), False),
        (TableConfig("t", COLUMNS, stream="org/{org}", json_as_text=True), False),
        (TableConfig("t", COLUMNS[:2], stream="org/{org}"), True),
        (TableConfig("t", COLUMNS, "id > 0", stream="org/{org}"), True),
        (TableConfig("t", COLUMNS, stream="team/{org}"), True),
    ):
        new = (await read_table(database.dsn, config)).version
        assert (new.preserves_rows_of(old), old.selection <= new.selection) == (False, not may_exclude), config


async def test_reads_definition_while_table_is_locked(database: Database) -> None:
    database.execute(f"{PARTITIONED} CREATE PUBLICATION s FOR TABLE t WHERE (id > 0) WITH (publish_via_partition_root)")
    with database.connect() as connection:
        connection.execute("BEGIN; LOCK t")
        table = await read_table(database.dsn)
    assert [member.name for member in table.members] == ["public.t", "public.low", "public.leaf"]
