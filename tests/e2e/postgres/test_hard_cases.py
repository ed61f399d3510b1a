"""Changes that logical replication reports incompletely or not at all. The stream must still equal the tables."""

import random

import pytest

from tests.e2e.postgres.pipeline import Pipeline
from tests.support.postgres import Database
from tests.support.server_process import peak_resident_mb, wait_until

pytestmark = pytest.mark.nightly(part="postgres")

ITEMS = """
CREATE TABLE items (id int PRIMARY KEY, n int NOT NULL DEFAULT 0, body text);
ALTER TABLE items ALTER body SET STORAGE EXTERNAL;
INSERT INTO items SELECT id, 0, repeat(id::text, 10000) FROM generate_series(1, 3) id;
"""
"""Three rows whose ``body`` is stored out of line (TOAST)."""
PARTITIONED = """
CREATE TABLE parts (id int PRIMARY KEY, n int, body text) PARTITION BY RANGE (id);
ALTER TABLE parts ALTER body SET STORAGE EXTERNAL;
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (100);
CREATE TABLE high (body text, n int, id int NOT NULL);
ALTER TABLE parts ATTACH PARTITION high FOR VALUES FROM (100) TO (200);
INSERT INTO parts VALUES (1, 0, repeat('x', 10000)), (2, 0, 'b'), (101, 0, 'c');
"""
"""Two partitions, of which ``high`` has its columns in another order."""


def test_update_keeps_unchanged_toast_value(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items")
    database.execute("UPDATE items SET n = 1 WHERE id = 1; UPDATE items SET body = NULL WHERE id = 2")
    pipeline.assert_synced("items")


def test_primary_key_update_moves_the_whole_row(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items")
    database.execute("UPDATE items SET id = 9 WHERE id = 1")
    pipeline.assert_synced("items")
    assert pipeline.changes("items")[3:] == [("delete", "1"), ("insert", "9")]
    database.execute(
        "; ".join(f"UPDATE items SET id = {new} WHERE id = {old}" for old, new in ((2, 0), (3, 2), (0, 3)))
    )
    pipeline.assert_synced("items")


def test_composite_and_unusual_keys_do_not_collide(database: Database, pipeline: Pipeline) -> None:
    database.execute("CREATE TABLE pairs (n int, b text, a text, PRIMARY KEY (a, b))")
    database.execute("CREATE TABLE words (word text PRIMARY KEY)")
    words = ["", '""', "a", "a,b", '","', "\\", "\\N", "\t\n", "é😀"]

    def insert() -> None:
        database.execute(
            "INSERT INTO pairs SELECT 0, a, b FROM unnest(%s::text[]) a, unnest(%s::text[]) b", [words] * 2
        )
        database.execute("INSERT INTO words SELECT unnest(%s::text[])", [words])

    insert()
    pipeline.start("pairs", "words")
    # Each step passes only if the snapshot and replication derive the same key from a row.
    for step in (lambda: None, lambda: database.execute("DELETE FROM pairs; DELETE FROM words"), insert):
        step()
        pipeline.assert_synced("pairs")
        pipeline.assert_synced("words")
    database.execute("UPDATE pairs SET b = b || '!' WHERE a = 'a'")
    pipeline.assert_synced("pairs")


def test_rows_enter_and_leave_a_filter(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + "UPDATE items SET n = 1 WHERE id = 1")
    pipeline.start({"name": "items", "where": "n % 2 = 1"})
    for statement in (
        "UPDATE items SET n = 1 WHERE id = 2",  # Enters with an unchanged TOAST value.
        "UPDATE items SET n = 2 WHERE id = 1",
        "UPDATE items SET n = 4 WHERE id = 3; INSERT INTO items VALUES (4, 0); DELETE FROM items WHERE id = 4",
    ):
        database.execute(statement)
        pipeline.assert_synced("items", "SELECT * FROM items WHERE n % 2 = 1")
    assert pipeline.changes("items") == [("insert", "1"), ("insert", "2"), ("delete", "1")]


def test_unlisted_columns_never_reach_the_stream(database: Database, pipeline: Pipeline) -> None:
    database.execute("CREATE TABLE users (id int PRIMARY KEY, password text, name text)")
    database.execute("INSERT INTO users VALUES (1, 'secret', 'a'), (2, 'secret', 'b')")
    pipeline.start({"name": "users", "columns": ["name", "id"]})
    database.execute("UPDATE users SET name = 'c' WHERE id = 1; DELETE FROM users WHERE id = 2")
    database.execute("ALTER TABLE users ADD token text DEFAULT 'secret'; INSERT INTO users VALUES (3, 'secret', 'd')")
    pipeline.assert_synced("users", "SELECT id, name FROM users")
    assert b"secret" not in pipeline.stream.read_all().data


def test_changed_configuration_is_reconciled(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + "CREATE TABLE extra (id int PRIMARY KEY); INSERT INTO extra VALUES (1)")
    assert pipeline.start({"name": "items", "where": "id < 3"}).terminate() == 0
    pipeline.start({"name": "items", "where": "id > 1", "columns": ["id", "n"]}, "extra")
    pipeline.assert_synced("items", "SELECT id, n FROM items WHERE id > 1")
    pipeline.assert_synced("extra")


def test_truncate_deletes_the_rows_of_one_table(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + "CREATE TABLE kept (id int PRIMARY KEY); INSERT INTO kept VALUES (1)")
    pipeline.start("items", "kept")
    database.execute("INSERT INTO items VALUES (4); TRUNCATE items; INSERT INTO items VALUES (2), (5)")
    pipeline.assert_synced("items")
    database.execute("TRUNCATE items")
    pipeline.assert_synced("items")
    assert pipeline.changes("kept") == [("insert", "1")]
    # A reset event would stop the live queries of @durable-streams/state.
    assert all(event["headers"].get("control") != "reset" for append in pipeline.appends() for event in append)


@pytest.mark.parametrize(
    "alteration",
    ["ADD extra int", "ADD extra int DEFAULT 7", "DROP body", "RENAME body TO text", "ALTER n TYPE text"],
)
def test_column_change_applies_to_all_rows(database: Database, pipeline: Pipeline, alteration: str) -> None:
    database.execute(ITEMS)
    pipeline.start("items")
    database.execute(
        f"UPDATE items SET n = 1 WHERE id = 1; ALTER TABLE items {alteration}; UPDATE items SET n = '2' WHERE id = 2"
    )
    pipeline.assert_synced("items")


def test_column_change_is_found_after_downtime(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items").kill()
    database.execute("UPDATE items SET n = 1 WHERE id = 1")
    database.execute("ALTER TABLE items DROP body, ADD extra int DEFAULT 7")
    pipeline.launch()
    pipeline.assert_synced("items")


def test_column_change_is_found_without_a_write(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items")
    database.execute("ALTER TABLE items DROP body")
    pipeline.wait_until(lambda: pipeline.rows("items").get("3") == {"id": 3, "n": 0}, "the dropped column remains")
    pipeline.assert_synced("items")


def test_partitions_appear_as_one_table(database: Database, pipeline: Pipeline) -> None:
    database.execute(PARTITIONED)
    pipeline.start("parts")
    for statement in (
        "UPDATE parts SET n = 1",
        "UPDATE parts SET id = 3 WHERE id = 1",
        "UPDATE parts SET id = 103 WHERE id = 3",
        "INSERT INTO high (id) VALUES (104); DELETE FROM high WHERE id = 101",
        "CREATE TABLE new PARTITION OF parts FOR VALUES FROM (200) TO (300);"
        "INSERT INTO parts VALUES (201, 0, repeat('y', 10000))",
        "UPDATE parts SET id = 202 WHERE id = 201",
        "TRUNCATE parts",
    ):
        database.execute(statement)
        pipeline.assert_synced("parts")


@pytest.mark.parametrize(
    "statement",
    [
        "TRUNCATE low",
        "DROP TABLE low",
        "ALTER TABLE parts DETACH PARTITION low",
        "CREATE TABLE new (LIKE parts); INSERT INTO new VALUES (201); ALTER TABLE parts ATTACH PARTITION new DEFAULT",
    ],
    ids=["truncate", "drop", "detach", "attach"],
)
def test_partition_maintenance_is_reconciled(database: Database, pipeline: Pipeline, statement: str) -> None:
    """Logical replication reports none of these statements."""
    database.execute(PARTITIONED)
    pipeline.start("parts")
    database.execute(statement)
    keys = {key for (key,) in database.execute("SELECT id::text FROM parts")}
    pipeline.wait_until(lambda: set(pipeline.rows("parts")) == keys, "the stream has the old partitions")
    pipeline.assert_synced("parts")


def test_memory_does_not_grow_with_the_transaction(database: Database, pipeline: Pipeline) -> None:
    rows = 3_000
    row_bytes = 100_000
    database.execute("CREATE TABLE big (id int PRIMARY KEY, body text)")
    connector = pipeline.start("big")
    offset = pipeline.stream.head().offset
    idle_mb = peak_resident_mb(connector.pid)
    database.execute(f"INSERT INTO big SELECT id, repeat('x', {row_bytes}) FROM generate_series(1, {rows}) id")
    keys = []
    for page in pipeline.stream.consume(offset):
        keys += [int(event["key"]) for event in page.json() if event.get("type") == "big"]
        if len(keys) >= rows:
            break
    assert keys == list(range(1, rows + 1))
    assert peak_resident_mb(connector.pid) - idle_mb < rows * row_bytes / 2**20 / 2
    connector.kill()
    pipeline.stream.delete()


@pytest.mark.parametrize("is_same_database", [True, False], ids=["same-database", "other-database"])
def test_idle_table_does_not_pin_wal(database: Database, pipeline: Pipeline, is_same_database: bool) -> None:
    database.execute(ITEMS)
    connector = pipeline.start("items")
    busy = database if is_same_database else Database(database.server)
    busy.execute("CREATE TABLE busy AS SELECT generate_series(1, 100000); DROP TABLE busy")
    lsn = database.value("SELECT pg_current_wal_insert_lsn()::text")

    def has_released_wal() -> bool:
        database.execute("CHECKPOINT")  # A slot can restart only at a list of running transactions, which this logs.
        return bool(pipeline.slot_value(f"restart_lsn >= '{lsn}'"))

    pipeline.wait_until(has_released_wal, "the slot pins WAL")
    # The slot has moved without a change in the stream. A new connector must not take that for lost changes.
    connector.kill()
    txid = database.value("UPDATE items SET n = 1 WHERE id = 1 RETURNING pg_current_xact_id()::xid::text")
    pipeline.launch()
    pipeline.assert_synced("items")
    assert [event["headers"].get("txid") for event in pipeline.events("items")[3:]] == [txid]


@pytest.mark.parametrize("loss", ["dropped", "recreated", "advanced", "invalidated"])
def test_lost_slot_is_reconciled(database: Database, pipeline: Pipeline, loss: str) -> None:
    database.execute(ITEMS)
    pipeline.start("items").kill()
    wait_until(lambda: not pipeline.slot_value("active"), "the slot is still in use")
    database.execute(
        "DELETE FROM items WHERE id = 1; UPDATE items SET n = 1 WHERE id = 2; INSERT INTO items VALUES (4)"
    )
    if loss in ("dropped", "recreated"):
        database.drop_slots()
    if loss == "recreated":
        database.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [pipeline.slot])
    if loss == "advanced":
        database.execute("SELECT pg_replication_slot_advance(%s, pg_current_wal_lsn())", [pipeline.slot])
    if loss == "invalidated":
        invalidate_slot(database, pipeline)
    pipeline.launch()
    pipeline.assert_synced("items")
    assert sorted(key for _, key in pipeline.changes("items")[3:]) == ["1", "2", "4"]


def invalidate_slot(database: Database, pipeline: Pipeline) -> None:
    """Make the server remove WAL that the slot needs."""

    def is_lost() -> bool:
        database.execute("SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()")
        database.execute("CHECKPOINT")
        return bool(pipeline.slot_value("wal_status = 'lost'"))

    with database.override_server_setting("max_slot_wal_keep_size", "0"):
        wait_until(is_lost, "the slot was not invalidated")


@pytest.mark.parametrize("immediate", [False, True], ids=["shutdown", "crash"])
def test_connector_survives_postgres_restart(database: Database, pipeline: Pipeline, immediate: bool) -> None:
    """A restart moves the slot back to its last checkpoint, so PostgreSQL sends acknowledged changes again."""
    database.execute("CREATE TABLE log (id int PRIMARY KEY)")
    pipeline.start("log")
    database.execute("INSERT INTO log VALUES (1)")
    pipeline.catch_up()
    database.execute("INSERT INTO log VALUES (2)")
    database.server.stop(immediate=immediate)
    database.server.start()
    database.execute("INSERT INTO log VALUES (3)")
    pipeline.assert_synced("log")
    assert pipeline.changes("log") == [("insert", "1"), ("insert", "2"), ("insert", "3")]
    assert all("txid" in event["headers"] for event in pipeline.events("log")), "a snapshot replaced replication"


VALUES = [
    ("bigint", "-9223372036854775808", "-9223372036854775808"),
    ("numeric", "12345678901234567890.1234567890", "12345678901234567890.1234567890"),
    ("numeric", "NaN", "NaN"),
    ("float8", "0.30000000000000004", 0.30000000000000004),
    ("float8", "NaN", "NaN"),
    ("float4", "-Infinity", "-Infinity"),
    ("timestamptz", "2024-02-29 23:59:59.000001+02", "2024-02-29T21:59:59.000001Z"),
    ("timestamp", "infinity", "infinity"),
    ("date", "2024-02-01", "2024-02-01"),
    ("interval", "1 month 0.000001 seconds", "P1MT0.000001S"),
    ("jsonb", '{"a": [1.5, null], "big": 9007199254740993}', {"a": [1.5, None], "big": "9007199254740993"}),
    ("int8[]", "{{9007199254740993,NULL},{1,2}}", [["9007199254740993", None], ["1", "2"]]),
    ("text[]", r'{"NULL",NULL,"a,\"}\\",""}', ["NULL", None, 'a,"}\\', ""]),
    ("bytea", r"\x00ff5c", "AP9c"),
    ("text", "\\N\t\r\n\\.\n😀", "\\N\t\r\n\\.\n😀"),
    ("boolean", "false", False),
    ("text", None, None),
]
"""A type, a literal, and its expected JSON value."""


def test_values_are_exact_in_snapshot_and_replication(database: Database, pipeline: Pipeline) -> None:
    columns = ", ".join(f"c{index} {type_}" for index, (type_, _, _) in enumerate(VALUES))
    insert = f"INSERT INTO typed VALUES (%s{', %s' * len(VALUES)})"
    literals = [literal for _, literal, _ in VALUES]
    database.execute(f"CREATE TABLE typed (id int PRIMARY KEY, {columns})")
    for default in (
        "DateStyle = 'German'",
        "TimeZone = 'Asia/Kolkata'",
        "IntervalStyle = 'sql_standard'",
        "bytea_output = 'escape'",
        "extra_float_digits = -3",
    ):
        database.execute(f"ALTER DATABASE {database.name} SET {default}")
    database.execute(insert, [1, *literals])
    pipeline.start("typed")
    database.execute(insert, [2, *literals])
    pipeline.catch_up()
    expected = {f"c{index}": value for index, (_, _, value) in enumerate(VALUES)}
    assert pipeline.rows("typed") == {"1": {"id": 1, **expected}, "2": {"id": 2, **expected}}


@pytest.mark.parametrize("workload_seed", range(3))
def test_random_changes_and_kills_converge(database: Database, pipeline: Pipeline, workload_seed: int) -> None:
    """Small appends split many transactions, so that the cases above also occur in combination and in pieces."""
    rng = random.Random(workload_seed)
    database.execute(ITEMS)
    connector = pipeline.start({"name": "items", "where": "n % 3 <> 0"}, max_append_bytes="16KiB")
    statements = {
        "INSERT INTO items SELECT id, id, repeat('x', 3000) FROM generate_series({a}, {a} + 20) id "
        "ON CONFLICT DO NOTHING": 30,
        "UPDATE items SET n = n + 1 WHERE id BETWEEN {a} AND {a} + 20": 30,
        "UPDATE items SET id = {b} WHERE id = {a} AND NOT EXISTS (SELECT FROM items WHERE id = {b})": 20,
        "DELETE FROM items WHERE id BETWEEN {a} AND {a} + 5": 15,
        "SAVEPOINT undone; DELETE FROM items; ROLLBACK TO undone": 2,
        "TRUNCATE items": 2,
        "ALTER TABLE items ADD IF NOT EXISTS extra int DEFAULT {a}": 1,
        "ALTER TABLE items DROP IF EXISTS extra": 1,
    }
    for _ in range(4):
        for _ in range(30):
            chosen = rng.choices(list(statements), list(statements.values()), k=rng.randint(1, 4))
            body = "; ".join(sql.format(a=rng.randrange(100), b=rng.randrange(100)) for sql in chosen)
            database.execute(f"BEGIN; {body}; COMMIT")
        connector.kill()
        connector = pipeline.launch()
        database.execute("INSERT INTO items VALUES (-1, 1); DELETE FROM items WHERE id = -1")
        pipeline.assert_synced("items", "SELECT * FROM items WHERE n % 3 <> 0")
