"""Routing of rows to one stream per tenant."""

import pytest

from durable_streams_client.state import Collection, StateSchema
from durable_streams_client.state.sync import StreamDB
from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.postgres.test_exactly_once import TXID, inserts
from tests.support.postgres import Database
from tests.support.server_process import READY_TIMEOUT_S

pytestmark = pytest.mark.nightly(part="postgres")

TODOS = """
CREATE TABLE todos (id int PRIMARY KEY, org text, n int DEFAULT 0, body text);
ALTER TABLE todos ALTER body SET STORAGE EXTERNAL;
INSERT INTO todos VALUES (1, 'a', 0, repeat('x', 10000)), (2, 'b', 0, 'y');
"""


class Schema(StateSchema):
    todos = Collection("todos", key="id")


def tenant(pipeline: Pipeline, org: str) -> str:
    """Return the path of a tenant's stream."""
    return f"org-{pipeline.database.name}/{org}/db"


def routed(pipeline: Pipeline, table: str = "todos", column: str = "org") -> dict[str, str]:
    """Return the settings of a table that is routed by one column."""
    return {"name": table, "stream": tenant(pipeline, f"{{{column}}}")}


def assert_tenants_synced(pipeline: Pipeline, *orgs: str) -> None:
    pipeline.catch_up()
    for org in orgs:
        assert not pipeline.find_difference("todos", f"SELECT * FROM todos WHERE org = '{org}'", tenant(pipeline, org))


def test_row_that_changes_tenant_moves_between_streams(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS + "INSERT INTO todos VALUES (9, 'c')")
    pipeline.start(routed(pipeline))
    for assignment in ("org = 'b', n = 111", "org = NULL, n = 222", "org = 'c'", "org = 'a', id = 3, n = 0"):
        database.execute(f"UPDATE todos SET {assignment} WHERE id = 1")
        assert_tenants_synced(pipeline, "a", "b", "c")
    assert pipeline.changes("todos", tenant(pipeline, "a")) == [("insert", "1"), ("delete", "1"), ("insert", "3")]
    assert pipeline.changes("todos", tenant(pipeline, "b")) == [("insert", "2"), ("insert", "1"), ("delete", "1")]
    assert b'"n":111' not in pipeline.client.stream(tenant(pipeline, "a")).read_all().data
    assert not pipeline.events("todos")


def test_each_stream_gets_its_part_of_transaction_in_one_append(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS + "TRUNCATE todos; CREATE TABLE tags (id int PRIMARY KEY, org text)")
    pipeline.start(routed(pipeline), routed(pipeline, "tags"), max_append_bytes="16KiB").kill()
    # A backlog makes the connector fill its appends. A transaction exceeds one append, but a tenant's part does not.
    txids = [
        database.value(f"""
            INSERT INTO todos SELECT id, id % 3 FROM generate_series({first}, {first} + 179) id;
            INSERT INTO tags SELECT id, id % 3 FROM generate_series({first}, {first} + 2) id; {TXID}
        """)
        for first in range(0, 3_600, 180)
    ]
    pipeline.launch()
    assert_tenants_synced(pipeline, "0", "1", "2")
    for path in (tenant(pipeline, org) for org in "012"):
        assert [each["headers"]["txid"] for each in pipeline.events(stream=path)] == sorted(txids * 61, key=int)
        by_append = [{each["headers"].get("txid") for each in append} for append in pipeline.appends(path)]
        assert all(sum(txid in append for append in by_append) == 1 for txid in txids)


def test_kills_repeat_no_change_in_any_stream(database: Database, pipeline: Pipeline) -> None:
    """After a kill, each stream is at another position in the WAL."""
    rows = 20_000
    orgs = 20
    database.execute(TODOS + "TRUNCATE todos")
    pipeline.start(routed(pipeline), max_append_bytes="4096").kill()
    for first in range(0, rows, 1_000):
        database.execute(f"INSERT INTO todos SELECT id, id % {orgs} FROM generate_series({first}, {first} + 999) id")
    path = tenant(pipeline, "0")
    for _ in range(3):
        written = len(pipeline.events("todos", path))
        connector = pipeline.launch()
        pipeline.wait_until(lambda old=written: len(pipeline.events("todos", path)) > old, "no change was written")
        connector.kill()
    pipeline.launch()
    pipeline.catch_up()
    for org in range(orgs):
        assert pipeline.changes("todos", tenant(pipeline, str(org))) == inserts(*range(org, rows, orgs))


def test_tenant_without_rows_can_subscribe_and_wait_for_txid(database: Database, pipeline: Pipeline) -> None:
    """Tenant c gets its stream from the table of tenants, and tenant d from the application."""
    database.execute(TODOS + "CREATE TABLE orgs (id text PRIMARY KEY); INSERT INTO orgs VALUES ('c')")
    pipeline.start(routed(pipeline), routed(pipeline, "orgs", "id"))
    streams = [pipeline.client.stream(tenant(pipeline, org), content_type="application/json") for org in "cd"]
    streams[1].create()
    with StreamDB(streams[0], Schema) as first, StreamDB(streams[1], Schema) as second:
        assert len(first[Schema.todos]) == len(second[Schema.todos]) == 0
        txid = database.value(f"INSERT INTO todos VALUES (3, 'c'), (4, 'd'), (5, 'd'); {TXID}")
        for db, count in ((first, 1), (second, 2)):
            db.wait_for_txid(txid, timeout_s=READY_TIMEOUT_S)
            assert len(db[Schema.todos]) == count


def test_value_cannot_escape_the_prefix(database: Database, pipeline: Pipeline) -> None:
    invalid = ["", ".", "..", "-", "../a", "a/db", "/a", "a\\b", "a\n", "x" * 201]
    unusual = ["a%2Fdb", "%61", "a b", "a?b#c", "é", "{org}", "A"]
    insert = "INSERT INTO todos SELECT %s + id, org FROM unnest(%s::text[]) WITH ORDINALITY t(org, id)"
    database.execute(TODOS)
    database.execute(insert, [100, invalid + unusual])
    before = {each.path for each in pipeline.client.list("")}
    pipeline.start(routed(pipeline))
    database.execute(insert, [200, invalid + unusual])
    database.execute("UPDATE todos SET org = '../a' WHERE id = 2")
    assert_tenants_synced(pipeline, "a", "b", *unusual)
    expected = {tenant(pipeline, org) for org in ("a", "b", *unusual)}
    created = {each.path for each in pipeline.client.list("")} - before
    assert created == {*expected, pipeline.stream.path, f"{pipeline.stream.path}/-/sync"}
    assert pipeline.read_metric("skipped_rows_total") == 2 * len(invalid) + 1


def test_truncate_empties_every_tenant(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS)
    pipeline.start(routed(pipeline)).kill()
    txid = database.value(
        f"INSERT INTO todos VALUES (3, 'c'); TRUNCATE todos; INSERT INTO todos VALUES (1, 'b'); {TXID}"
    )
    pipeline.launch()
    assert_tenants_synced(pipeline, "a", "b", "c")
    assert pipeline.events("todos", tenant(pipeline, "a"))[-1]["headers"]["txid"] == txid


def test_closed_stream_suspends_only_its_tenant(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS)
    pipeline.start(routed(pipeline))
    stream = pipeline.client.stream(tenant(pipeline, "a"))
    stream.close()
    database.execute("UPDATE todos SET n = 1; INSERT INTO todos VALUES (3, 'a')")
    assert_tenants_synced(pipeline, "b")
    pipeline.wait_for_problem(stream.path)
    stream.delete()
    pipeline.wait_until_ready()
    assert_tenants_synced(pipeline, "a", "b")


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_deleted_stream_is_refilled_at_next_change(database: Database, pipeline: Pipeline, is_running: bool) -> None:
    database.execute(TODOS)
    connector = pipeline.start(routed(pipeline))
    if not is_running:
        connector.kill()
    pipeline.client.stream(tenant(pipeline, "a")).delete()
    database.execute("INSERT INTO todos VALUES (3, 'a')")
    if not is_running:
        pipeline.launch()
    assert_tenants_synced(pipeline, "a", "b")
    assert pipeline.changes("todos", tenant(pipeline, "b")) == inserts(2)


def test_repair_restores_deleted_stream_of_idle_tenant(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS)
    pipeline.start(routed(pipeline))
    pipeline.client.stream(tenant(pipeline, "a")).delete()
    assert tenant(pipeline, "a") in pipeline.verify().stdout
    assert pipeline.verify("--repair").returncode == 0
    assert_tenants_synced(pipeline, "a", "b")


def test_lost_control_stream_leaves_no_stale_rows(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS)
    pipeline.start(routed(pipeline)).kill()
    pipeline.client.stream(f"{pipeline.stream.path}/-/sync").delete()
    database.execute("UPDATE todos SET org = 'b'")
    pipeline.launch()
    assert_tenants_synced(pipeline, "a", "b")


def test_changed_template_moves_rows(database: Database, pipeline: Pipeline) -> None:
    database.execute(TODOS)
    pipeline.start("todos").kill()
    connector = pipeline.start(routed(pipeline))
    assert_tenants_synced(pipeline, "a", "b")
    assert pipeline.rows("todos") == {}
    connector.kill()
    database.execute("UPDATE todos SET n = 7 WHERE id = 1")
    pipeline.start(routed(pipeline, column="n"))
    for n in (0, 7):
        pipeline.assert_synced("todos", f"SELECT * FROM todos WHERE n = {n}", tenant(pipeline, str(n)))
    assert [pipeline.rows("todos", tenant(pipeline, org)) for org in "ab"] == [{}, {}]
