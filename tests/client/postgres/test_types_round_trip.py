"""Every kind of type through a real PostgreSQL: the snapshot and replication must yield the same, expected events."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from durable_streams_client.postgres.encoding import RowEncoder, encode_write
from durable_streams_client.postgres.pgoutput import Begin, Insert, Message, Relation, parse_message
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.type_mapping import SESSION_SETTINGS, TYPES_QUERY, TypeMapper
from durable_streams_cluster.features.state.materialize import validate_events
from tests.client.postgres.tables import open_scanner
from tests.client.postgres.type_cases import CASES
from tests.support.postgres import Database

pytestmark = pytest.mark.nightly(part="postgres")

Connection = psycopg.Connection[Any]

CREATE_TYPES = """
CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('ok', 'not ok');
CREATE TYPE pair AS (n integer, s text);
CREATE DOMAIN positive AS integer CHECK (VALUE > 0);
CREATE DOMAIN digit AS positive CHECK (VALUE < 10);
CREATE DOMAIN digits AS digit[];
CREATE DOMAIN frame AS box;
"""
UNUSUAL_SETTINGS = (
    "-c DateStyle=German -c IntervalStyle=sql_standard -c TimeZone=Asia/Kathmandu -c bytea_output=escape "
    "-c extra_float_digits=-5"
)
SERVER_CASES: list[tuple[str, str, object]] = [
    ("timestamptz", "2024-01-02 00:00:00+05:30", "2024-01-01T18:30:00.000000Z"),
    ("time", "24:00:00", "24:00:00"),
    ("timetz", "03:04:05.000001+05:30", "03:04:05.000001+05:30"),
    ("interval", "1 year 2 mons -3 days 04:05:06.000007", "P1Y2M-3DT4H5M6.000007S"),
    ("uuid", "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
    ("char(3)", "a", "a  "),
    ("name", "a", "a"),
    ("money", "92233720368547758.07", "$92,233,720,368,547,758.07"),
    ("inet", "10.0.0.1/8", "10.0.0.1/8"),
    ("varbit", "0101", "0101"),
    ("xml", "<a/>", "<a/>"),
    ("point", "(0.30000000000000004,2)", "(0.30000000000000004,2)"),
    ("int2vector", "1 2", "1 2"),
    ("int8range", "[1,5]", "[1,6)"),
    ("int4multirange", "{[1,2),[5,6)}", "{[1,2),[5,6)}"),
    ("tstzrange", "[2024-01-02 01:00+01,)", '["2024-01-02 00:00:00+00",)'),
    ("mood", "not ok", "not ok"),
    ("mood[]", '{ok,"not ok"}', ["ok", "not ok"]),
    ("pair", '(1,"a b")', '(1,"a b")'),
    ("pair", "(,)", "(,)"),
    ("pair[]", '{"(1,)"}', ["(1,)"]),
    ("hstore", "a=>1", '"a"=>"1"'),
    ("digit", "7", 7),
    ("digits", "{1,2}", [1, 2]),
    ("digits[]", '{"{1,2}","{3}"}', [[1, 2], [3]]),
    ("frame[]", "{(1,1),(0,0);NULL}", ["(1,1),(0,0)", None]),
]


def connect(database: Database) -> Connection:
    connection = psycopg.connect(database.dsn, autocommit=True, options=UNUSUAL_SETTINGS, client_encoding="UTF8")
    for setting in SESSION_SETTINGS.items():
        connection.execute("SELECT set_config(%s, %s, false)", setting)
    return connection


def create_table(connection: Connection, columns: str) -> None:
    connection.execute(f"CREATE TABLE t (id serial PRIMARY KEY, {columns}); CREATE PUBLICATION p FOR TABLE t")
    connection.execute("SELECT pg_create_logical_replication_slot('round_trip', 'pgoutput', temporary => true)")


def read_changes(connection: Connection) -> list[Message | None]:
    rows = connection.execute(
        "SELECT data FROM pg_logical_slot_get_binary_changes("
        "'round_trip', NULL, NULL, 'proto_version', '1', 'publication_names', 'p')"
    )
    return [parse_message(data) for (data,) in rows]


async def scan_values(database: Database) -> list[bytes]:
    async with open_scanner(make_conninfo(database.dsn, options=UNUSUAL_SETTINGS)) as scanner:
        return [
            scanner.encoder.encode_value(row)
            async for rows in scanner.iter_chunks(lambda key, reason: pytest.fail(f"{key}: {reason}"))
            for row in rows
        ]


def read_rows(database: Database, connection: Connection) -> list[dict[str, Any]]:
    """Return the table's encoded rows, after checking that the snapshot and replication agree byte for byte."""
    messages = read_changes(connection)
    columns = next(message.columns for message in messages if isinstance(message, Relation))
    types = TypeMapper(connection.execute(TYPES_QUERY, {"oids": [column.type_oid for column in columns]}))
    encoder = RowEncoder("t", columns, ["id"], types, Route("s"))
    replicated = [encoder.encode_value(message.new) for message in messages if isinstance(message, Insert)]
    snapshot = asyncio.run(scan_values(database))
    assert snapshot == replicated
    list(validate_events(b",".join(encode_write("insert", "t", "1", value) for value in snapshot)))
    return [json.loads(value) for value in snapshot]


@pytest.fixture
def latin1_database(database: Database) -> Iterator[Database]:
    database.execute("CREATE DATABASE latin1 ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    created = Database(database.server, "latin1")
    yield created
    created.drop_slots()
    database.execute("DROP DATABASE latin1 WITH (FORCE)")


def test_snapshot_and_replication_encode_every_type_identically(database: Database) -> None:
    cases = {f"c{index}": case for index, case in enumerate(CASES + SERVER_CASES)}
    with connect(database) as connection:
        connection.execute(CREATE_TYPES + "SET lc_monetary = 'C'")
        create_table(connection, ", ".join(f"{name} {type_name}" for name, (type_name, _, _) in cases.items()))
        connection.execute(f"INSERT INTO t VALUES (DEFAULT{', %s' * len(cases)})", [case[1] for case in cases.values()])
        connection.execute("INSERT INTO t DEFAULT VALUES")
        row, nulls = read_rows(database, connection)
    for name, (type_name, text, expected) in cases.items():
        assert (repr(row[name]), nulls[name]) == (repr(expected), None), (type_name, text)


def test_converts_other_database_encodings_to_utf8(latin1_database: Database) -> None:
    with connect(latin1_database) as connection:
        create_table(connection, "größe text")
        connection.execute("INSERT INTO t VALUES (1, 'très')")
        assert read_rows(latin1_database, connection) == [{"id": 1, "größe": "très"}]


def test_xid_equals_the_documented_sql_expression_even_in_a_savepoint(database: Database) -> None:
    with connect(database) as connection:
        create_table(connection, "n integer")
        with connection.transaction(), connection.transaction():
            txids = connection.execute("INSERT INTO t VALUES (1) RETURNING pg_current_xact_id()::xid::text").fetchall()
        assert [(str(message.xid),) for message in read_changes(connection) if isinstance(message, Begin)] == txids
