"""Tables and partitions on which a least-privilege role cannot set ``REPLICA IDENTITY FULL``."""

import contextlib
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.postgres.test_privileges import run_setup

pytestmark = pytest.mark.nightly(part="postgres")

NOTES = """
    CREATE TABLE notes (id int, month int, org text, n int DEFAULT 0, body text, PRIMARY KEY (id, month))
    PARTITION BY LIST (month);
    ALTER TABLE notes ALTER body SET STORAGE EXTERNAL;
    CREATE TABLE notes_1 PARTITION OF notes FOR VALUES IN (1);
    INSERT INTO notes VALUES (1, 1, 'a');
"""
PLAIN_NOTES = "CREATE TABLE notes (id int PRIMARY KEY, month int, org text, n int DEFAULT 0, body text)"
NEW_PARTITION = "CREATE TABLE notes_2 PARTITION OF notes FOR VALUES IN (2)"
MIN_PAUSE_S = 10


def start(database, pipeline, schema=NOTES, migration=NEW_PARTITION, route="{org}"):
    """Start a least-privilege connector, run a migration, and give tenant ``a`` the rows 1 to 5 of month 2."""
    role = f"{database.name}_sync"
    database.execute(schema)
    notes = {"name": "notes", "stream": f"{pipeline.stream.path}/{route}"}
    pipeline.configure(notes, dsn=database.server.dsn(database.name, role))
    run_setup(database, pipeline, role)
    connector = pipeline.launch()
    pipeline.catch_up()
    database.execute(migration)
    pipeline.wait_for_problem("REPLICA IDENTITY FULL")
    database.execute("INSERT INTO notes SELECT generate_series(1, 5), 2, 'a'")
    pipeline.catch_up()
    return connector


def wait_for_tenants(pipeline):
    """Wait until both tenants have the right rows, apart from the counter that ``updating`` changes."""

    def is_right(org):
        expected = pipeline.database.execute("SELECT id, month, body FROM notes WHERE org = %s", [org])
        rows = pipeline.rows("notes", f"{pipeline.stream.path}/{org}").values()
        return {(row["id"], row["month"], row["body"]) for row in rows} == set(expected)

    pipeline.wait_until(lambda: pipeline.appends(f"{pipeline.stream.path}/b"), "tenant b has no stream")
    pipeline.wait_until(lambda: is_right("a") and is_right("b"), "a tenant has wrong rows")


def count_snapshots(pipeline):
    return pipeline.snapshots().count("notes")


@contextlib.contextmanager
def updating(database):
    """Update a row of month 2 constantly in the background."""
    has_ended = threading.Event()

    def update():
        with database.connect() as connection:
            while not has_ended.wait(0.002):
                connection.execute("UPDATE notes SET n = n + 1 WHERE id = 5")

    with ThreadPoolExecutor(1) as executor:
        updater = executor.submit(update)
        try:
            yield
        finally:
            has_ended.set()
        updater.result()


@pytest.mark.parametrize(
    ("schema", "migration"),
    [(NOTES, NEW_PARTITION), (PLAIN_NOTES, "ALTER TABLE notes REPLICA IDENTITY DEFAULT")],
    ids=["partition", "table"],
)
def test_rows_leave_their_tenant_under_constant_updates(database, pipeline, schema, migration):
    start(database, pipeline, schema, migration)
    initial = count_snapshots(pipeline)
    start_s = time.monotonic()
    with updating(database):
        database.execute("UPDATE notes SET org = 'b' WHERE id = 2")
        wait_for_tenants(pipeline)
        database.execute("DELETE FROM notes WHERE id = 3; UPDATE notes SET org = NULL WHERE id = 4")
        wait_for_tenants(pipeline)
        repairs = count_snapshots(pipeline) - initial
    assert 1 <= repairs <= math.ceil((time.monotonic() - start_s) / MIN_PAUSE_S)


def test_each_kind_of_incomplete_change_is_repaired(database, pipeline):
    connector = start(database, pipeline)
    database.execute("UPDATE notes SET body = repeat('x', 10000) WHERE id = 4")
    for change in (
        "UPDATE notes SET org = 'b' WHERE id = 4",
        "DELETE FROM notes WHERE id = 2",
        "UPDATE notes SET id = 13, org = 'b' WHERE id = 3",
        "UPDATE notes SET month = 1, org = 'b' WHERE id = 5",
    ):
        pipeline.catch_up()
        connector.kill()  # The next connector does not wait for the pause.
        database.execute(change)
        connector = pipeline.launch()
        wait_for_tenants(pipeline)


def test_pending_repair_survives_restart(database, pipeline):
    connector = start(database, pipeline)
    database.execute("UPDATE notes SET org = 'b' WHERE id = 2")
    pipeline.catch_up()
    database.execute("DELETE FROM notes WHERE id = 3")
    pipeline.catch_up(suspended=["notes"])  # The next connector does not receive the deletion again.
    connector.kill()
    pipeline.launch()
    wait_for_tenants(pipeline)


def test_change_during_repair_is_repaired_after_restart(database, pipeline):
    connector = start(database, pipeline)
    initial = count_snapshots(pipeline)
    with database.connect() as connection, connection.transaction():
        connection.execute("LOCK notes_1")  # This holds up the scan, but not the changes of the other partition.
        database.execute("UPDATE notes_2 SET n = 1 WHERE id = 1")
        pipeline.wait_until(lambda: count_snapshots(pipeline) > initial, "the repair did not start")
        # The running snapshot keeps the row in both streams, because replication has written it to both.
        database.execute("UPDATE notes_2 SET n = 1 WHERE id = 2; UPDATE notes_2 SET org = 'b' WHERE id = 2")
    pipeline.wait_until(lambda: connector.stderr.count("snapshot complete") == len(pipeline.snapshots()), "no repair")
    pipeline.catch_up(suspended=["notes"])
    connector.kill()
    pipeline.launch()
    wait_for_tenants(pipeline)


def test_complete_changes_cause_no_snapshot(database, pipeline):
    start(database, pipeline)
    initial = count_snapshots(pipeline)
    database.execute("INSERT INTO notes VALUES (6, 2, 'a'), (7, 1, NULL)")
    database.execute("UPDATE notes SET org = 'b' WHERE month = 1; DELETE FROM notes WHERE id = 7")
    pipeline.catch_up()
    wait_for_tenants(pipeline)
    assert count_snapshots(pipeline) == initial


def test_route_within_primary_key_needs_snapshot_only_for_toast_values(database, pipeline):
    start(database, pipeline, route="{id}")
    initial = count_snapshots(pipeline)
    database.execute("UPDATE notes SET body = repeat('x', 10000); DELETE FROM notes WHERE id = 2")
    pipeline.assert_synced("notes", "SELECT * FROM notes WHERE id = 2", f"{pipeline.stream.path}/2")
    assert count_snapshots(pipeline) == initial
    database.execute("UPDATE notes SET n = 1 WHERE id = 3")
    pipeline.assert_synced("notes", "SELECT * FROM notes WHERE id = 3", f"{pipeline.stream.path}/3")


def test_verify_repairs_under_constant_updates(database, pipeline):
    start(database, pipeline)
    database.execute("UPDATE notes SET org = 'b' WHERE id = 2")
    pipeline.catch_up()
    with updating(database):
        pipeline.client.stream(f"{pipeline.stream.path}/b").delete()
        result = pipeline.verify("--repair")
        assert result.returncode == 0, result.stderr
        wait_for_tenants(pipeline)
