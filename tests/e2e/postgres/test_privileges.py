"""A role with only ``SELECT`` and ``REPLICATION``, and data that the configuration excludes later."""

import pytest

from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.postgres.test_hard_cases import ITEMS, PARTITIONED
from tests.support.postgres import Database
from tests.support.server_process import READY_TIMEOUT_S

pytestmark = pytest.mark.nightly(part="postgres")

FILTER = "n % 2 = 0 AND body IS DISTINCT FROM 'hidden'"


def run_setup(database: Database, pipeline: Pipeline, role: str) -> None:
    """Run the output of ``postgres setup`` as the administrator."""
    result = pipeline.run("setup", "--dsn", database.dsn, "--role", role)
    assert result.returncode == 0, result.stderr
    database.execute(result.stdout)


def test_role_from_setup_can_sync_and_verify(database: Database, pipeline: Pipeline) -> None:
    role = f"{database.name}_sync"
    database.execute(ITEMS + PARTITIONED + "REVOKE ALL ON SCHEMA public FROM PUBLIC")
    pipeline.configure({"name": "items", "where": FILTER}, "parts", dsn=database.server.dsn(database.name, role))
    run_setup(database, pipeline, role)
    assert not database.value("SELECT has_table_privilege(%s, 'items', 'INSERT, UPDATE, DELETE, TRUNCATE')", [role])
    connector = pipeline.launch()
    pipeline.catch_up()
    database.execute("UPDATE items SET n = id; UPDATE parts SET id = 102 WHERE id = 1")
    pipeline.assert_synced("items", f"SELECT * FROM items WHERE {FILTER}")
    connector.kill()
    database.execute("ALTER TABLE items ADD extra int DEFAULT 1; UPDATE items SET n = n + 1")
    connector = pipeline.launch()
    pipeline.assert_synced("items", f"SELECT * FROM items WHERE {FILTER}")
    pipeline.assert_synced("parts")
    assert pipeline.verify().returncode == 0
    # Only the administrator can set the replica identity of a new partition.
    database.execute("CREATE TABLE new PARTITION OF parts DEFAULT")
    pipeline.wait_for_problem("REPLICA IDENTITY FULL")
    run_setup(database, pipeline, role)
    database.execute("INSERT INTO parts VALUES (201)")
    pipeline.assert_synced("parts")
    pipeline.wait_until_ready()


def test_unprepared_database_is_reported(database: Database, pipeline: Pipeline) -> None:
    role = f"{database.name}_sync"
    database.execute(
        ITEMS + f"CREATE ROLE {role} LOGIN REPLICATION; GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"
    )
    pipeline.configure("items", dsn=database.server.dsn(database.name, role))
    connector = pipeline.launch()
    assert connector.wait(READY_TIMEOUT_S) == 1
    assert "postgres setup" in connector.stderr
    assert not pipeline.slot_value("true")


def test_excluded_columns_and_rows_leave_the_history(database: Database, pipeline: Pipeline) -> None:
    database.execute("""
        CREATE TABLE users (id int PRIMARY KEY, org text, name text, password text);
        INSERT INTO users VALUES (1, 'a', 'kept', 'secret-1'), (2, 'a', 'secret-name', NULL);
        CREATE TABLE keys (id int PRIMARY KEY, value text); INSERT INTO keys VALUES (1, 'secret-key')
    """)
    users = {"name": "users", "stream": f"{pipeline.stream.path}/{{org}}"}
    streams = [pipeline.stream, pipeline.client.stream(f"{pipeline.stream.path}/a")]
    connector = pipeline.start(users, "keys", compact=True)
    database.execute("UPDATE users SET password = 'secret-2' WHERE id = 1")
    pipeline.catch_up()
    connector.kill()
    assert all(b"secret" in stream.read_all().data for stream in streams)
    pipeline.start({**users, "columns": ["id", "name"], "where": "id = 1"}, compact=True)
    pipeline.wait_until(
        lambda: all(b"secret" not in stream.read_all().data for stream in streams), "the history has excluded values"
    )
    pipeline.assert_synced("users", "SELECT id, name FROM users WHERE id = 1", streams[1].path)
