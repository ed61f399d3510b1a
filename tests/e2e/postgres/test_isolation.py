"""One row or transaction never stops the rest, and readiness and lag show what is not synced."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.postgres.pipeline import Pipeline, open_pipeline
from tests.support.postgres import Database
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.nightly(part="postgres")

TABLES = "CREATE TABLE notes (id int PRIMARY KEY, body text); CREATE TABLE other (id int PRIMARY KEY);"


def check_row_is_absent_while_invalid(database: Database, pipeline: Pipeline, invalid: str) -> None:
    """Let the snapshot and replication meet rows whose ``body`` is the SQL expression ``invalid``."""
    database.execute(TABLES + f"INSERT INTO notes VALUES (101, {invalid}), (102, 'a'), (103, 'a')")
    connector = pipeline.start("notes", "other")
    assert set(pipeline.rows("notes")) == {"102", "103"}
    database.execute(f"UPDATE notes SET body = {invalid} WHERE id = 102; INSERT INTO other VALUES (1)")
    pipeline.assert_synced("other")
    assert set(pipeline.rows("notes")) == {"103"}
    assert pipeline.read_metric("skipped_rows_total") == 2
    first, second = (line for line in connector.stderr.splitlines() if "skipping a row" in line)
    assert "101" in first.partition("key=")[2]
    assert "102" in second.partition("key=")[2]
    database.execute("UPDATE notes SET body = 'b' WHERE id = 101; DELETE FROM notes WHERE id = 102")
    pipeline.assert_synced("notes")
    pipeline.wait_until_ready()


def test_oversized_row_is_skipped(database: Database, tmp_path: Path) -> None:
    with running_server("--max-append-bytes", "1MiB") as node, open_pipeline(database, node, tmp_path) as pipeline:
        check_row_is_absent_while_invalid(database, pipeline, "repeat('x', 2000000)")


def test_row_that_exceeds_default_limit_only_as_json_is_skipped(database: Database, pipeline: Pipeline) -> None:
    database.execute(TABLES)
    pipeline.start("notes", "other")
    database.execute("INSERT INTO notes VALUES (1, repeat(chr(2), 3500000)), (2, 'a'); INSERT INTO other VALUES (1)")
    pipeline.assert_synced("other")
    assert set(pipeline.rows("notes")) == {"2"}


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "WIN1252"])
def test_undecodable_row_is_skipped(database: Database, shared_node: Server, tmp_path: Path, encoding: str) -> None:
    maintenance = Database(database.server)
    maintenance.execute(f"DROP DATABASE {database.name}")
    maintenance.execute(f"CREATE DATABASE {database.name} TEMPLATE template0 ENCODING '{encoding}'")
    with open_pipeline(database, shared_node, tmp_path) as pipeline:
        check_row_is_absent_while_invalid(database, pipeline, r"E'\x81'")


def test_open_transaction_in_other_database_does_not_delay_snapshot(database: Database, pipeline: Pipeline) -> None:
    database.execute(TABLES + "INSERT INTO notes VALUES (1)")
    pipeline.start("notes", "other")
    with Database(database.server).connect() as elsewhere:
        elsewhere.execute("BEGIN; SELECT pg_current_xact_id()")
        database.execute("ALTER TABLE notes ADD extra int DEFAULT 1; INSERT INTO other VALUES (1)")
        pipeline.wait_until_synced("notes")
        pipeline.assert_synced("other")
        pipeline.wait_until_ready()
        pipeline.wait_until(lambda: pipeline.read_metric("lag_seconds") == 0, "the lag does not return to 0")


def test_open_transaction_that_delays_first_start_is_reported(database: Database, pipeline: Pipeline) -> None:
    """PostgreSQL creates a slot only after the transactions in all databases have ended."""
    database.execute(TABLES + "INSERT INTO notes VALUES (1)")
    pipeline.configure("notes")
    with Database(database.server).connect() as elsewhere:
        elsewhere.execute("BEGIN; SELECT pg_current_xact_id()")
        pipeline.launch()
        pipeline.wait_for_problem("open transactions")
        assert pipeline.read_metric("lag_seconds") > 0
    pipeline.assert_synced("notes")
    pipeline.wait_until_ready()


def test_open_writer_postpones_only_snapshot_of_its_table(database: Database, pipeline: Pipeline) -> None:
    database.execute(TABLES + "CREATE TYPE mood AS ENUM ('a'); ALTER TABLE notes ADD mood mood DEFAULT 'a'")
    database.execute("INSERT INTO notes VALUES (1)")
    pipeline.start("notes", "other")
    with database.connect() as writer:
        writer.execute("BEGIN; INSERT INTO notes VALUES (2)")
        database.execute("ALTER TYPE mood RENAME VALUE 'a' TO 'b'")
        pipeline.wait_for_problem(str(writer.info.backend_pid))
        database.execute("INSERT INTO other VALUES (1)")
        pipeline.catch_up(suspended=["notes"])
        assert pipeline.changes("other") == [("insert", "1")]
        writer.execute("COMMIT")
    pipeline.assert_synced("notes")
    pipeline.wait_until_ready()


def test_lag_grows_while_cluster_is_unresponsive(database: Database, tmp_path: Path) -> None:
    database.execute(TABLES)
    with running_server() as node, open_pipeline(database, node, tmp_path) as pipeline:
        pipeline.start("notes")
        assert node.process is not None
        os.kill(node.process.pid, signal.SIGSTOP)
        try:
            database.execute("INSERT INTO notes VALUES (1)")
            pipeline.wait_until(lambda: pipeline.read_metric("lag_seconds") > 3, "the lag does not grow")
        finally:
            os.kill(node.process.pid, signal.SIGCONT)
        pipeline.assert_synced("notes")
        pipeline.wait_until(lambda: pipeline.read_metric("lag_seconds") == 0, "the lag does not return to 0")


def test_continues_after_row_on_which_the_filter_fails(database: Database, pipeline: Pipeline) -> None:
    database.execute(TABLES)
    connector = pipeline.start({"name": "notes", "where": "10 / (id - 2) <> 0"}, "other")
    database.execute("INSERT INTO notes VALUES (1, 'a'), (2, 'a'), (3, 'a'); INSERT INTO other VALUES (1)")
    pipeline.wait_until_synced("notes", "SELECT * FROM notes WHERE id <> 2")
    pipeline.assert_synced("other")
    assert 'type=notes key=2 reason="cannot read it: division by zero"' in connector.stderr
