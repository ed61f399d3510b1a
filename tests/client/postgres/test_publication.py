"""The statements that publish a table, and the problems that only PostgreSQL's response to them reveals."""

import pytest

from durable_streams_client.errors import PreflightProblem
from durable_streams_client.postgres import TableConfig
from durable_streams_client.postgres.connection import connect
from durable_streams_client.postgres.publication import Publication
from tests.client.postgres.tables import TABLE, build_config, read_table
from tests.support.postgres import Database

pytestmark = pytest.mark.nightly(part="postgres")

PLAIN = "CREATE TABLE t (id int PRIMARY KEY, body text);"


async def publish(dsn: str, config: TableConfig = TABLE) -> list[PreflightProblem]:
    table = await read_table(dsn, config)
    async with connect(build_config(dsn, config), {}) as connection:
        publication = Publication(connection, "s")
        options = publication.plan_options(await publication.read_state([table]))
        return await publication.execute([*options, *await publication.plan_table(table)])


async def test_rejects_mutable_filter(database: Database) -> None:
    database.execute(PLAIN)
    (problem,) = await publish(database.dsn, TableConfig("t", where="id > random()"))
    assert "mutable functions are not allowed" in problem.description
    database.execute("UPDATE t SET body = ''")


async def test_reports_missing_privilege_with_sql_that_fixes_it(database: Database) -> None:
    database.execute(f"{PLAIN} CREATE ROLE publication_reader LOGIN; GRANT SELECT ON t TO publication_reader")
    dsn = database.server.dsn(database.name, "publication_reader")
    table = TableConfig("t", where="body <> ''")
    (problem,) = await publish(dsn, table)
    assert "permission denied" in problem.description
    database.execute(problem.fix.partition(": ")[2])
    assert await publish(dsn, table) == []
    database.execute("UPDATE t SET body = ''")


@pytest.mark.parametrize(("where", "is_same"), [("(ID>0) -- comment", True), ("id > 1", False), (None, False)])
async def test_publishes_table_again_only_if_filter_differs(
    database: Database, where: str | None, is_same: bool
) -> None:
    database.execute(PLAIN)
    assert await publish(database.dsn, TableConfig("t", where="id > 0")) == []
    entry = database.value("SELECT oid FROM pg_publication_rel")
    assert await publish(database.dsn, TableConfig("t", where=where)) == []
    assert (database.value("SELECT oid FROM pg_publication_rel") == entry) == is_same
