"""The preflight reports every problem of a real server, and its fixes work."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import psycopg
import pytest

from durable_streams_client.errors import PreflightError, PreflightProblem
from durable_streams_client.postgres import SyncConfig, TableConfig, preflight
from durable_streams_client.postgres.catalog import GENERATED_COLUMNS_VERSION
from durable_streams_client.postgres.connection import connect
from durable_streams_client.testing.postgres import running_postgres
from tests.support.postgres import Database
from tests.support.server_process import free_ports

pytestmark = pytest.mark.nightly(part="postgres")

PLAIN = "CREATE TABLE t (id int PRIMARY KEY, body text, twice int GENERATED ALWAYS AS (2 * id) STORED);"
PARTITIONED = """
CREATE TABLE t (id int PRIMARY KEY, body text) PARTITION BY RANGE (id);
CREATE TABLE part PARTITION OF t DEFAULT;
"""


async def check(config: SyncConfig) -> None:
    """Run the checks of a connector's first session."""
    await preflight.check_server(config)
    async with connect(config, {}) as connection:
        await preflight.check_new_tables(connection, config, known_types=["known"])


def find_problems(dsn: str, *tables: TableConfig) -> Sequence[PreflightProblem]:
    try:
        asyncio.run(check(SyncConfig(dsn=dsn, stream="s", slot="s", tables=tables or [TableConfig("t")])))
    except PreflightError as error:
        return error.problems
    return []


def apply_fixes(database: Database, problems: Sequence[PreflightProblem]) -> None:
    for problem in problems:
        database.execute(problem.fix.partition(";")[0])


def test_reports_all_problems_at_once_with_sql_that_fixes_them(database: Database) -> None:
    database.execute("""
        CREATE ROLE "Sync Role" LOGIN; CREATE ROLE preflight_app; CREATE SCHEMA "My App";
        CREATE UNLOGGED TABLE "My App"."No Key" (body text);
        CREATE TABLE secret (id int PRIMARY KEY DEFERRABLE);
        ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO preflight_app;
    """)
    dsn = database.server.dsn(database.name, "Sync%20Role")
    tables = TableConfig('"My App"."No Key"'), TableConfig("secret")
    problems = find_problems(dsn, *tables)
    assert len(problems) == 8
    apply_fixes(database, problems)
    assert find_problems(dsn, *tables) == []


def test_reports_server_settings_with_sql_that_fixes_them() -> None:
    settings = {"wal_level": "minimal", "max_wal_senders": "0", "max_replication_slots": "0"}
    with running_postgres(free_ports(1)[0], settings) as server:
        Database(server).execute(PLAIN)
        problems = find_problems(server.dsn())
        apply_fixes(Database(server), problems)
    assert [problem.fix for problem in problems] == [
        f"ALTER SYSTEM SET {setting}; then restart PostgreSQL"
        for setting in ("wal_level = logical", "max_replication_slots = 4", "max_wal_senders = 4")
    ]


def test_reports_rejected_login_without_password() -> None:
    with running_postgres(free_ports(1)[0]) as server:
        rules = Path(Database(server).value("SHOW hba_file"))
        rules.write_text("host all postgres 127.0.0.1/32 scram-sha-256\n")
        server.stop()
        with pytest.raises(psycopg.OperationalError):  # An outage is not a problem of the configuration.
            find_problems(server.dsn())
        server.start()
        (no_rule,) = find_problems(server.dsn(user="app:hunter2"))
        (wrong_password,) = find_problems(server.dsn(user="postgres:hunter2"))
    assert '"host postgres app 127.0.0.1/32 scram-sha-256"' in no_rule.fix
    assert "password authentication failed" in wrong_password.description
    assert "hunter2" not in f"{no_rule}{wrong_password}"


@pytest.mark.parametrize(
    ("setup", "table", "message"),
    [
        ("SELECT", TableConfig("t"), "does not exist"),
        ("CREATE VIEW t AS SELECT 1", TableConfig("t"), "is a view"),
        (PLAIN, TableConfig("t", ["id", "bdy"]), "has no column 'bdy'"),
        (PLAIN, TableConfig("t", stream="org/{org_id}"), "has no column 'org_id'"),
        (PLAIN, TableConfig("t", ["body"]), "omit a part of its primary key"),
        (PLAIN, TableConfig("t", where="nope"), 'column "nope" does not exist'),
        (
            PLAIN,
            TableConfig("t", where="true); COMMIT; CREATE PUBLICATION p FOR TABLE t WHERE (true"),
            "multiple commands",
        ),
        (f"{PLAIN} SELECT pg_create_physical_replication_slot('s', false, true)", TableConfig("t"), "another"),
        (f"{PARTITIONED} ALTER TABLE part SET UNLOGGED", TableConfig("t"), "public.part is not written to the WAL"),
        # In these cases, starting the connector would break the application's updates.
        (PARTITIONED, TableConfig("t", where="body <> ''"), "would reject updates"),
        (
            f"{PLAIN} ALTER TABLE t DROP twice; CREATE PUBLICATION other FOR TABLE t (id)",
            TableConfig("t"),
            "would reject updates",
        ),
        (f"{PARTITIONED} CREATE PUBLICATION other FOR TABLE part (id)", TableConfig("t"), "would reject updates"),
    ],
    ids=range(12),
)
def test_rejects_table_that_cannot_be_synced(database: Database, setup: str, table: TableConfig, message: str) -> None:
    with database.connect() as connection:  # A temporary slot lasts as long as its connection.
        connection.execute(setup)
        (problem,) = find_problems(database.dsn, table)
    assert message in problem.description


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("todo", "did you mean app.todos?"),
        ("Users", """did you mean 'public."Users"'?"""),
        ("xyz", "create the table"),
    ],
)
def test_suggests_similar_name_for_missing_table(database: Database, name: str, fix: str) -> None:
    database.execute('CREATE SCHEMA app; CREATE TABLE app.todos (); CREATE TABLE "Users" ()')
    (problem,) = find_problems(database.dsn, TableConfig(name))
    assert problem.fix.startswith(fix)


def test_maintenance_lock_does_not_fail_the_filter_check(database: Database) -> None:
    database.execute(PLAIN)
    with database.connect() as connection:
        connection.execute("BEGIN; LOCK t IN SHARE UPDATE EXCLUSIVE MODE")
        assert find_problems(database.dsn, TableConfig("t", where="id > 0")) == []


def test_rejects_generated_column_that_postgres_cannot_publish(database: Database) -> None:
    database.execute(PLAIN)
    table = TableConfig("t", ["id", "twice"])
    message = "is generated"
    if int(database.value("SHOW server_version_num")) >= GENERATED_COLUMNS_VERSION:
        assert find_problems(database.dsn, table) == []
        database.execute("ALTER TABLE t ADD thrice int GENERATED ALWAYS AS (3 * id) VIRTUAL")
        message = "has the virtual generated column 'thrice'"
    (problem,) = find_problems(database.dsn, table)
    assert message in problem.description


def test_rejects_server_that_could_count_the_connector_as_synchronous_standby() -> None:
    with running_postgres(free_ports(1)[0], {"synchronous_standby_names": "ANY 1 (*)"}) as server:
        (problem,) = find_problems(server.dsn())
    assert "also matches the connector" in problem.description


def test_problem_of_table_that_was_synced_before_is_not_fatal(database: Database) -> None:
    assert find_problems(database.dsn, TableConfig("known")) == []


def test_accepts_role_that_only_reads_and_replicates(database: Database) -> None:
    database.execute(f"{PLAIN} CREATE ROLE preflight_reader LOGIN REPLICATION; GRANT SELECT ON t TO preflight_reader")
    assert find_problems(database.server.dsn(database.name, "preflight_reader")) == []


def test_rejects_partition_listed_with_its_parent(database: Database) -> None:
    database.execute(PARTITIONED)
    (problem,) = find_problems(database.dsn, TableConfig("t"), TableConfig("part"))
    assert problem.description == "public.part is a partition of public.t"


@pytest.mark.parametrize(("setup", "where"), [(PLAIN, "body LIKE 'a%'"), (PARTITIONED, "id > 0")], ids=range(2))
def test_valid_filter_leaves_database_unchanged(database: Database, setup: str, where: str) -> None:
    database.execute(setup)
    assert find_problems(database.dsn, TableConfig("t", where=where)) == []
    assert database.value("SELECT count(*) FROM pg_publication") == 0
    database.execute("UPDATE t SET body = ''")
