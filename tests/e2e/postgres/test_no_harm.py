"""The connector never blocks or breaks the application, and takes a snapshot only if rows can differ."""

import os
import signal

import pytest

from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.postgres.test_hard_cases import ITEMS, PARTITIONED
from tests.support.postgres import Database
from tests.support.server_process import READY_TIMEOUT_S, wait_until

pytestmark = pytest.mark.nightly(part="postgres")

OTHER = "CREATE TABLE other (id int PRIMARY KEY); INSERT INTO other VALUES (1);"
BIG_ROWS = 50_000
BIG = f"""
CREATE TABLE big (id int PRIMARY KEY, body text);
INSERT INTO big SELECT id, repeat('x', 200) FROM generate_series(1, {BIG_ROWS}) id;
"""
"""A table whose snapshot takes many chunks."""
IMPATIENT = "SET lock_timeout = '2s';"
"""A prefix that makes the application's statement fail if it is blocked."""
CONNECTOR_SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'durable%'"


def wait_for_scan(pipeline: Pipeline) -> None:
    """Wait until the connector is in the middle of the snapshot of ``big``."""
    pipeline.wait_until(lambda: pipeline.events("big"), "the snapshot did not start")


def test_migration_does_not_wait_for_snapshot(database: Database, pipeline: Pipeline) -> None:
    database.execute(BIG + OTHER)
    pipeline.configure("other", "big", max_append_bytes="4096")
    pipeline.launch()
    wait_for_scan(pipeline)
    database.execute(IMPATIENT + "ALTER TABLE other ADD extra int DEFAULT 1; ALTER TABLE big DROP body")
    assert len(pipeline.events("big")) < BIG_ROWS
    pipeline.wait_until_synced("other")
    pipeline.assert_synced("big")


def test_connector_that_is_paused_in_snapshot_holds_nothing(database: Database, pipeline: Pipeline) -> None:
    database.execute(BIG)
    pipeline.configure("big", takeover_timeout="10m")
    connector = pipeline.launch()
    wait_for_scan(pipeline)
    os.kill(connector.pid, signal.SIGSTOP)
    assert "big" not in connector.stderr.partition("snapshot complete")[2]
    assert database.value(f"SELECT count(*) {CONNECTOR_SESSIONS} AND backend_type = 'client backend'") >= 2
    holders = f"""
        SELECT {CONNECTOR_SESSIONS} AND backend_type = 'client backend'
            AND (backend_xmin IS NOT NULL OR pid IN (SELECT pid FROM pg_locks WHERE locktype <> 'advisory'))
    """
    wait_until(lambda: not database.execute(holders), "the paused connector holds a lock or a snapshot")
    database.execute(IMPATIENT + "TRUNCATE big; INSERT INTO big VALUES (1, 'new')")
    os.kill(connector.pid, signal.SIGCONT)
    pipeline.assert_synced("big")


def test_long_migration_does_not_stop_other_tables(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + OTHER)
    pipeline.start({"name": "items", "where": "id > 0"}, "other")
    with database.connect() as migration:
        migration.execute("BEGIN; ALTER TABLE items DROP body")
        database.execute("ALTER TABLE other ADD extra int DEFAULT 1; INSERT INTO other VALUES (2)")
        pipeline.assert_synced("other")
        migration.execute("COMMIT")
    pipeline.wait_until_synced("items")


def test_connector_does_not_queue_for_lock(database: Database, pipeline: Pipeline) -> None:
    """Setting the replica identity needs an exclusive lock, and every later query would wait after that request."""
    database.execute(ITEMS + OTHER)
    pipeline.configure("items", "other")
    with database.connect() as report:
        report.execute("BEGIN; SELECT FROM items")
        pipeline.launch()
        pipeline.wait_for_problem("holds a lock")
        for _ in range(2):
            database.execute(IMPATIENT + "UPDATE items SET n = n + 1")
            pipeline.catch_up(suspended=["items"])
        assert pipeline.changes("other") == [("insert", "1")]
    pipeline.wait_until_synced("items")
    pipeline.wait_until_ready()


def test_only_table_whose_rows_can_differ_gets_snapshot(database: Database, pipeline: Pipeline) -> None:
    database.execute(ITEMS + PARTITIONED + OTHER + "CREATE TYPE mood AS ENUM ('b'); ALTER TABLE items ADD mood mood")
    pipeline.start({"name": "items", "columns": ["id", "n", "mood"]}, "parts", "other")
    initial = pipeline.snapshots()
    for statement in (
        "ALTER TABLE items ALTER n SET DEFAULT 5, ALTER n DROP NOT NULL, ALTER n SET STATISTICS 10",
        "ALTER TABLE items ADD CHECK (n >= 0), SET (fillfactor = 80)",
        "ALTER TABLE items ADD unlisted int",
        "CREATE INDEX ON items (n); COMMENT ON TABLE items IS 'a'; GRANT SELECT ON items TO PUBLIC; ANALYZE",
        "CREATE TABLE new PARTITION OF parts FOR VALUES FROM (200) TO (300)",
        "CREATE TABLE unrelated (id int)",
    ):
        database.execute(statement)
    # Once the connector has found this change, it has also seen the earlier ones.
    database.execute("ALTER TABLE other ADD extra int DEFAULT 1")
    pipeline.wait_until_synced("other")
    database.execute("VACUUM FULL items")
    database.execute("UPDATE items SET n = 1, mood = 'b'; INSERT INTO parts VALUES (201); ALTER TABLE other DROP extra")
    pipeline.wait_until_synced("other")
    pipeline.assert_synced("items", "SELECT id, n, mood FROM items")
    pipeline.assert_synced("parts")
    assert pipeline.snapshots() == [*initial, "other", "other"]


def test_stored_generated_column_does_not_break_writes(database: Database, pipeline: Pipeline) -> None:
    """PostgreSQL replicates such a column since version 18."""
    database.execute(ITEMS)
    pipeline.start("items").kill()
    database.execute("ALTER TABLE items ADD twice int GENERATED ALWAYS AS (n * 2) STORED")
    database.execute("UPDATE items SET n = 1 WHERE id = 1; DELETE FROM items WHERE id = 2")
    pipeline.launch()
    query = "SELECT * FROM items" if database.major_version >= 18 else "SELECT id, n, body FROM items"
    pipeline.assert_synced("items", query)
    database.execute("UPDATE items SET n = 2")
    pipeline.assert_synced("items", query)


def test_does_not_break_writes_to_table_in_another_publication(database: Database, pipeline: Pipeline) -> None:
    """Since version 18, a full identity requires every publication to include the generated columns."""
    database.execute(ITEMS + "ALTER TABLE items ADD twice int GENERATED ALWAYS AS (n * 2) STORED")
    database.execute("CREATE PUBLICATION warehouse FOR ALL TABLES")
    pipeline.configure("items")
    connector = pipeline.launch()
    if database.major_version >= 18:
        assert connector.wait(READY_TIMEOUT_S) == 1
        assert "ALTER PUBLICATION warehouse SET (publish_generated_columns = stored)" in connector.stderr
    else:
        pipeline.catch_up()
    database.execute("UPDATE items SET n = 1")


def test_new_partition_of_table_without_key_accepts_updates(database: Database, pipeline: Pipeline) -> None:
    database.execute(PARTITIONED)
    pipeline.start("parts")
    database.execute("ALTER TABLE parts DROP CONSTRAINT parts_pkey")
    database.execute("CREATE TABLE new PARTITION OF parts FOR VALUES FROM (200) TO (300)")
    identity = "SELECT relreplident FROM pg_class WHERE oid = 'new'::regclass"
    pipeline.wait_until(lambda: database.value(identity) == "f", "the partition has no replica identity")
    database.execute("INSERT INTO parts VALUES (201); UPDATE parts SET n = 1")


def test_default_generated_column_does_not_break_writes(database: Database, pipeline: Pipeline) -> None:
    """Since version 18, a generated column is virtual by default, and its table cannot stay in the publication."""
    is_virtual = database.major_version >= 18
    database.execute(ITEMS + OTHER)
    pipeline.start("items", "other")
    database.execute(f"ALTER TABLE items ADD twice int GENERATED ALWAYS AS (n * 2) {'' if is_virtual else 'STORED'}")
    if is_virtual:
        pipeline.wait_for_problem("virtual generated column 'twice'")
    database.execute("UPDATE items SET n = 1; DELETE FROM items WHERE id = 2; INSERT INTO other VALUES (2)")
    pipeline.catch_up(suspended=["items"])
    assert set(pipeline.rows("other")) == {"1", "2"}
    assert pipeline.read_metric("problems") == is_virtual
    database.execute("ALTER TABLE items DROP twice")
    pipeline.assert_synced("items")
    pipeline.wait_until_ready()


def test_refuses_to_match_synchronous_standby_names(database: Database, pipeline: Pipeline) -> None:
    database.execute(OTHER)
    running = pipeline.start("other")
    with database.override_server_setting("synchronous_standby_names", "*"):
        assert running.wait(READY_TIMEOUT_S) == 1
        assert "synchronous_standby_names" in running.stderr
        starting = pipeline.launch()
        assert starting.wait(READY_TIMEOUT_S) == 1
        assert "synchronous_standby_names" in starting.stderr


def test_does_not_replace_absent_synchronous_standby(database: Database, pipeline: Pipeline) -> None:
    """The connector also must not wait for the standby, because its DDL would hold an exclusive lock meanwhile."""
    database.execute(OTHER)
    pipeline.configure("other")
    with database.override_server_setting("synchronous_standby_names", "replica"):
        pipeline.launch()
        pipeline.wait_until(lambda: pipeline.events("other"), "the connector waits for the standby")
        state = "(SELECT sync_state FROM pg_stat_replication WHERE pid = active_pid AND state = 'streaming')"
        pipeline.wait_until(lambda: pipeline.slot_value(state), "replication did not start")
        assert pipeline.slot_value(state) == "async"
