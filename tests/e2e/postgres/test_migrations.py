"""Migrations, unusual transactions and restores. The stream must equal the tables, or a table is suspended."""

import json
import os
import signal

import pytest

from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.postgres.test_hard_cases import ITEMS, PARTITIONED
from tests.support.postgres import Database

pytestmark = pytest.mark.nightly(part="postgres")

REPLACE_KEY = "ALTER TABLE items DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (id)"
MIGRATIONS = {
    "reattached-partition": (
        "parts",
        """ALTER TABLE parts DETACH PARTITION low; UPDATE low SET n = 9;
        ALTER TABLE parts ATTACH PARTITION low FOR VALUES FROM (0) TO (100)""",
    ),
    "short-lived-partition": (
        "parts",
        "CREATE TABLE new PARTITION OF parts DEFAULT; UPDATE parts SET id = 201 WHERE id = 2; DROP TABLE new",
    ),
    "swapped-deferrable-keys": (
        "items",
        f"{REPLACE_KEY} DEFERRABLE; UPDATE items SET id = 4 - id; COMMIT; {REPLACE_KEY}",
    ),
    "paused-publication": (
        "items",
        """ALTER PUBLICATION {slot} SET (publish = 'insert'); UPDATE items SET n = 9;
        ALTER PUBLICATION {slot} SET (publish = 'insert, update, delete, truncate')""",
    ),
    "replaced-table": (
        "items",
        """UPDATE items SET n = 1; CREATE TABLE new (LIKE items INCLUDING ALL);
        INSERT INTO new SELECT * FROM items WHERE id > 1; DROP TABLE items; ALTER TABLE new RENAME TO items""",
    ),
    "truncate-between-alterations": (
        "items",
        """INSERT INTO items VALUES (4); ALTER TABLE items DROP body; INSERT INTO items VALUES (5); TRUNCATE items;
        INSERT INTO items VALUES (1); ALTER TABLE items ADD extra int DEFAULT 7; INSERT INTO items VALUES (6)""",
    ),
}


@pytest.mark.parametrize("name", MIGRATIONS)
def test_migration_during_downtime_is_reconciled(database: Database, pipeline: Pipeline, name: str) -> None:
    table, statements = MIGRATIONS[name]
    database.execute(ITEMS + PARTITIONED)
    pipeline.start(table).kill()
    with database.connect() as connection:
        connection.execute(statements.format(slot=pipeline.slot))
    pipeline.launch()
    pipeline.assert_synced(table)


@pytest.mark.parametrize(
    ("table", "statement", "message", "fix"),
    [
        ("items", f"{REPLACE_KEY} DEFERRABLE", "deferrable", REPLACE_KEY),
        ("parts", "CREATE UNLOGGED TABLE new PARTITION OF parts DEFAULT", "SET LOGGED", "ALTER TABLE new SET LOGGED"),
        ("items", "ALTER TABLE items RENAME TO renamed", "does not exist", "ALTER TABLE renamed RENAME TO items"),
    ],
    ids=["deferrable-key", "unlogged-partition", "renamed-table"],
)
def test_table_that_can_no_longer_be_synced_is_suspended(
    database: Database, pipeline: Pipeline, table: str, statement: str, message: str, fix: str
) -> None:
    database.execute(ITEMS + PARTITIONED + "CREATE TABLE other (id int PRIMARY KEY)")
    pipeline.start(table, "other")
    database.execute(statement)
    pipeline.wait_for_problem(message)
    database.execute("INSERT INTO other VALUES (1)")
    pipeline.catch_up(suspended=[table])
    assert pipeline.changes("other") == [("insert", "1")]
    database.execute(f"{fix}; UPDATE {table} SET n = 5")
    pipeline.assert_synced(table)
    pipeline.wait_until_ready()


def test_rolled_back_savepoint_has_no_events(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items")
    database.execute("""
        BEGIN; INSERT INTO items VALUES (4);
        SAVEPOINT a; TRUNCATE items; ALTER TABLE items DROP body; INSERT INTO items VALUES (5); ROLLBACK TO a;
        SAVEPOINT b; DELETE FROM items WHERE id = 1; RELEASE b; COMMIT
    """)
    pipeline.assert_synced("items")
    assert pipeline.changes("items")[3:] == [("insert", "4"), ("delete", "1")]


def test_quoted_identifiers(database: Database, pipeline: Pipeline) -> None:
    table = '"My.Schema"."a ""%s"" {0}"'
    database.execute(f'CREATE SCHEMA "My.Schema"; CREATE TABLE {table} ("Id %" int PRIMARY KEY, "select" text)')
    database.execute(f"INSERT INTO {table} VALUES (1, 'a'), (2, 'b')")
    pipeline.start({"name": table, "type": "quoted", "where": """"select" LIKE 'a%'"""})
    database.execute(f"""UPDATE {table} SET "select" = 'ab'""")
    pipeline.assert_synced("quoted", f"SELECT * FROM {table}")


def test_row_may_exceed_max_append_bytes(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items", max_append_bytes="4096")
    database.execute("UPDATE items SET id = id + 10; INSERT INTO items VALUES (4, 0, repeat('x', 5000000))")
    pipeline.assert_synced("items")


def test_running_connector_repairs_restored_stream(database: Database, pipeline: Pipeline) -> None:
    """The restored stream ends with a position of an earlier connector."""
    database.execute(ITEMS)
    pipeline.start("items").kill()
    backup = [event for append in pipeline.appends() for event in append]
    database.execute("UPDATE items SET n = 1")
    connector = pipeline.start("items", takeover_timeout="60s")
    os.kill(connector.pid, signal.SIGSTOP)
    pipeline.stream.delete()
    pipeline.stream.create(content_type="application/json")
    pipeline.stream.append(json.dumps(backup).encode())
    database.execute("UPDATE items SET n = 2 WHERE id = 1")
    os.kill(connector.pid, signal.SIGCONT)
    pipeline.wait_until_synced("items")
