"""Events that could make the streams differ from the tables unnoticed, and ``postgres verify``."""

import contextlib
import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from durable_streams_client.testing.postgres import running_postgres
from tests.e2e.postgres.pipeline import Pipeline, open_pipeline
from tests.e2e.postgres.test_hard_cases import ITEMS, PARTITIONED, VALUES
from tests.support.postgres import SETTINGS, Database
from tests.support.server_process import READY_TIMEOUT_S, Server, free_ports

pytestmark = pytest.mark.nightly(part="postgres")


@pytest.mark.parametrize("filler_rows", [0, 100_000], ids=["shorter-wal", "longer-wal"])
def test_restored_disk_is_reconciled(shared_node: Server, tmp_path: Path, filler_rows: int) -> None:
    """The restored server has the same identity, timeline and slot, and it reuses WAL positions."""
    with running_postgres(free_ports(1)[0], SETTINGS) as server:
        database = Database(server, f"restored_{filler_rows}")
        Database(server).execute(f"CREATE DATABASE {database.name}")
        database.execute(ITEMS + "CREATE TABLE filler (n int)")
        disk = Path(database.value("SHOW data_directory"))
        with open_pipeline(database, shared_node, tmp_path) as pipeline:
            pipeline.start("items").kill()
            server.stop()
            subprocess.run(["cp", "-a", disk, disk.with_name("copy")], check=True)
            server.start()
            database.execute("INSERT INTO filler SELECT generate_series(1, 20000)")
            database.execute("DELETE FROM items WHERE id = 1; UPDATE items SET n = 1; INSERT INTO items VALUES (4)")
            connector = pipeline.launch()
            pipeline.assert_synced("items")
            connector.kill()
            server.stop()
            shutil.rmtree(disk)
            disk.with_name("copy").rename(disk)
            server.start()
            database.execute("INSERT INTO items VALUES (5)")
            database.execute(f"INSERT INTO filler SELECT generate_series(1, {filler_rows})")
            pipeline.launch()
            pipeline.assert_synced("items")
            database.execute("UPDATE items SET n = 2 WHERE id = 5")
            pipeline.assert_synced("items")


@pytest.mark.parametrize(("table", "member"), [("items", "items"), ("parts", "low")], ids=["table", "partition"])
def test_replica_identity_that_is_switched_back_is_reconciled(
    database: Database, pipeline: Pipeline, table: str, member: str
) -> None:
    """The catalog never shows the other identity, and the old row in the change is incomplete or absent."""
    database.execute(ITEMS + PARTITIONED + f"UPDATE {member} SET n = id; ALTER TABLE {member} ALTER n SET NOT NULL")
    database.execute(f"CREATE UNIQUE INDEX by_n ON {member} (n)")
    pipeline.start(table)
    for identity, statement in (
        ("USING INDEX by_n", f"UPDATE {table} SET id = 11 WHERE id = 1"),
        ("DEFAULT", f"UPDATE {table} SET id = 12 WHERE id = 11"),
        ("USING INDEX by_n", f"DELETE FROM {table} WHERE id = 2"),
    ):
        alter = f"ALTER TABLE {member} REPLICA IDENTITY"
        database.execute(f"{alter} {identity}; {statement}; {alter} FULL")
        pipeline.assert_synced(table)


def test_change_of_nested_type_is_reconciled(database: Database, pipeline: Pipeline) -> None:
    database.execute("""
        CREATE TYPE unit AS ENUM ('kg'); CREATE DOMAIN units AS unit[];
        CREATE TYPE amount AS (n int, units units); CREATE TYPE entry AS (name text, amount amount);
        CREATE TABLE orders (id int PRIMARY KEY, entry entry); INSERT INTO orders VALUES (1, ('a', (2, '{kg}')))
    """)
    pipeline.start("orders")
    for change in ("unit RENAME VALUE 'kg' TO 'g'", "amount ADD ATTRIBUTE note text", "amount DROP ATTRIBUTE n"):
        database.execute(f"ALTER TYPE {change}")
        pipeline.wait_until_synced("orders", "SELECT id, entry::text FROM orders")


def test_standby_with_other_tables_exits(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + PARTITIONED)
    pipeline.start("items")
    pipeline.configure("parts")
    standby = pipeline.launch()
    assert standby.wait(READY_TIMEOUT_S) == 1
    assert "has other tables" in standby.stderr
    database.execute("UPDATE items SET n = 1")
    pipeline.assert_synced("items")
    assert not pipeline.events("parts")


@pytest.mark.parametrize("source", ["environment", "role"])
def test_values_do_not_depend_on_settings(database: Database, pipeline: Pipeline, source: str) -> None:
    settings = {
        "IntervalStyle": "postgres_verbose",
        "bytea_output": "escape",
        "extra_float_digits": "-5",
        "array_nulls": "off",
        "standard_conforming_strings": "off",
        "quote_all_identifiers": "on",
        "search_path": "missing",
        "default_transaction_read_only": "on",
        "default_transaction_isolation": "serializable",
    }
    role = f"{database.name}_role"
    environment = {}
    database.execute(f"CREATE ROLE {role} LOGIN SUPERUSER")
    if source == "environment":
        options = " ".join(f"-c {name}={value}" for name, value in settings.items())
        environment = {"PGTZ": "Asia/Tokyo", "PGDATESTYLE": "SQL, DMY", "PGCLIENTENCODING": "LATIN1"}
        environment["PGOPTIONS"] = options
    else:
        settings |= {"TimeZone": "Asia/Tokyo", "DateStyle": "SQL, DMY", "client_encoding": "LATIN1"}
        for name, value in settings.items():
            database.execute(f"ALTER ROLE {role} SET {name} = '{value}'")
    columns = ", ".join(f"c{index} {type_}" for index, (type_, _, _) in enumerate(VALUES))
    insert = f"INSERT INTO typed VALUES (%s{', %s' * len(VALUES)})"
    literals = [literal for _, literal, _ in VALUES]
    database.execute(f"CREATE TABLE typed (id int PRIMARY KEY, {columns})")
    database.execute(insert, [1, *literals])
    pipeline.configure("typed", dsn=database.server.dsn(database.name, role))
    pipeline.launch(environment=environment)
    pipeline.catch_up()
    database.execute(insert, [2, *literals])
    pipeline.catch_up()
    expected = {f"c{index}": value for index, (_, _, value) in enumerate(VALUES)}
    assert pipeline.rows("typed") == {"1": {"id": 1, **expected}, "2": {"id": 2, **expected}}


def corrupt(pipeline: Pipeline) -> list[tuple[str, str]]:
    """Append events that the database does not have, and return the kind and the key of each difference."""
    events = [
        {"type": "items", "key": "1", "headers": {"operation": "delete"}},
        {"type": "items", "key": "2", "headers": {"operation": "update"}, "value": {"id": 2, "n": -1}},
        {"type": "items", "key": "9", "headers": {"operation": "insert"}, "value": {"id": 9}},
    ]
    pipeline.stream.append(json.dumps(events).encode())
    return [("changed", "2"), ("extra", "9"), ("missing", "1")]


def verify(pipeline: Pipeline, *options: str) -> list[tuple[str, str]]:
    """Run ``postgres verify``, check its exit code, and return the kind and the key of each difference."""
    result = pipeline.verify("--output", "json", *options)
    assert result.stdout, result.stderr
    differences = sorted((each["kind"], each["key"]) for each in json.loads(result.stdout))
    assert result.returncode == (1 if differences else 0), result.stderr
    return differences


def test_verify_finds_and_repairs_differences(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + PARTITIONED)
    pipeline.start("items", "parts")
    initial = pipeline.snapshots()
    assert verify(pipeline) == []
    expected = corrupt(pipeline)
    assert verify(pipeline) == expected
    written = len(pipeline.events())
    assert verify(pipeline, "--repair") == []
    assert not pipeline.find_difference("items")
    assert sorted(event["key"] for event in pipeline.events()[written:]) == ["1", "2", "9"]
    assert pipeline.snapshots() == [*initial, "items"]


def test_next_connector_performs_requested_repair(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS)
    pipeline.start("items").kill()
    corrupt(pipeline)
    result = pipeline.verify("--repair")
    assert result.returncode == 1
    assert "no connector is active" in result.stderr
    pipeline.launch()
    pipeline.assert_synced("items")


@contextlib.contextmanager
def writing(database: Database) -> Iterator[None]:
    """Insert, update and delete rows of ``items`` with keys from 100 to 2,099 in the background."""
    has_ended = threading.Event()

    def write() -> None:
        with database.connect() as connection:
            while not has_ended.wait(0.01):
                connection.execute("""
                    INSERT INTO items SELECT DISTINCT 100 + floor(random() * 2000) FROM generate_series(1, 5)
                    ON CONFLICT (id) DO UPDATE SET n = items.n + 1;
                    DELETE FROM items WHERE id = (SELECT 100 + floor(random() * 2000)::int)
                """)

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write)
        try:
            yield
        finally:
            has_ended.set()
        writer.result()


def test_verify_reports_only_real_differences_during_writes(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + "INSERT INTO items SELECT generate_series(100, 2099)")
    pipeline.start("items")
    with writing(database):
        assert verify(pipeline) == []
        expected = corrupt(pipeline)
        assert verify(pipeline) == expected
        assert verify(pipeline, "--repair") == []
    pipeline.assert_synced("items")


def test_partition_that_was_filled_and_truncated_leaves_no_rows(database: Database, pipeline: Pipeline) -> None:
    database.execute(PARTITIONED)
    pipeline.start("parts").kill()
    database.execute("""
        CREATE TABLE new PARTITION OF parts FOR VALUES FROM (200) TO (300); ALTER TABLE new REPLICA IDENTITY FULL;
        INSERT INTO parts VALUES (201); TRUNCATE new;
    """)
    pipeline.launch()
    pipeline.assert_synced("parts")


def test_changes_that_a_publication_of_all_tables_omits_are_noticed(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + f"CREATE PUBLICATION {pipeline.slot} FOR ALL TABLES")
    pipeline.start("items")
    database.execute("ALTER TABLE items SET UNLOGGED; INSERT INTO items VALUES (9); ALTER TABLE items SET LOGGED")
    pipeline.wait_until_synced("items")
    database.execute("CREATE TABLE root (LIKE items) PARTITION BY RANGE (id)")
    database.execute("ALTER TABLE root ATTACH PARTITION items DEFAULT")
    pipeline.wait_for_problem("the table is a partition")
