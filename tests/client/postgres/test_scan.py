"""The scanner against a real PostgreSQL. ``test_types_round_trip.py`` compares its values with those of replication."""

from collections.abc import Iterator

import psycopg
import pytest

from durable_streams_client.postgres import TableConfig, scan
from durable_streams_client.postgres.pgoutput import Values
from tests.client.postgres.tables import TABLE, open_scanner
from tests.support.postgres import Database

pytestmark = pytest.mark.nightly(part="postgres")

NUMBERS = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 10);"


@pytest.fixture(autouse=True)
def single_row_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every key the start of a chunk."""
    monkeypatch.setattr(scan, "_FIRST_CHUNK_ROWS", 1)
    monkeypatch.setattr(scan, "_MAX_CHUNK_ROWS", 1)


@pytest.fixture
def encoded_database(request: pytest.FixtureRequest, database: Database) -> Iterator[Database]:
    database.execute(f"CREATE DATABASE encoded ENCODING '{request.param}' LOCALE 'C' TEMPLATE template0")
    yield Database(database.server, "encoded")
    database.execute("DROP DATABASE encoded WITH (FORCE)")


async def read_chunks(database: Database, table: TableConfig = TABLE) -> list[list[Values]]:
    chunks: list[list[Values]] = []
    async with open_scanner(database.dsn, table) as scanner:
        async for rows in scanner.iter_chunks(lambda key, reason: pytest.fail(f"{key}: {reason}")):
            chunks.append(rows)
            assert len(chunks) < 100, "the scan does not advance"
    return chunks


async def read_rows(database: Database, table: TableConfig = TABLE) -> list[Values]:
    return [row for rows in await read_chunks(database, table) for row in rows]


async def test_reads_each_row_once_with_any_type_of_key(database: Database) -> None:
    database.execute("""
        CREATE SCHEMA app; CREATE EXTENSION citext SCHEMA app; CREATE EXTENSION ltree SCHEMA app;
        CREATE TYPE app.level AS ENUM ('z', 'a', 'm'); CREATE TYPE app.pair AS (n int, s text);
        CREATE DOMAIN app.code AS varchar(3) COLLATE "POSIX";
    """)
    has_icu = database.value("SELECT count(*) FROM pg_collation WHERE collname = 'en-x-icu'")  # It is a build option.
    ascending_keys = {
        "text": ["", " ", '"', "%s", "'", "NULL", "\\", "{}", "é", "😀"],
        **({'text COLLATE "en-x-icu"': ["a", "B", "c"]} if has_icu else {'text COLLATE "POSIX"': ["B", "a", "c"]}),
        'app.code COLLATE "C"': ["B", "a", "c"],
        "app.citext": ["a", "B", "c"],
        "app.ltree": ["a", "a.b", "a0"],
        "app.level": ["z", "a", "m"],
        "app.pair": ["(1,a)", "(1,)", "(,)"],
        "char(3)": ["a  ", "ab ", "abc"],
        "bit(2)": ["00", "01", "10"],
        "boolean": ["f", "t"],
        "bytea": ["\\x", "\\x00", "\\xff"],
        "float4": ["-Infinity", "0.1", "0.10000001", "NaN"],
        "numeric": ["2", "10.0", "NaN"],
        "inet": ["10.0.0.1/8", "10.0.0.1", "::1"],
        "integer[]": ["{}", "{1}", "{1,NULL}"],
        "jsonb": ["null", '"a"', "1"],
        "timestamptz": ["-infinity", "2024-01-02 03:04:05.000001+00", "2024-01-02 03:04:05.000002+00"],
    }
    for type_name, keys in ascending_keys.items():
        database.execute(f"DROP TABLE IF EXISTS t; CREATE TABLE t (id {type_name} PRIMARY KEY)")
        database.execute(f"INSERT INTO t VALUES {', '.join(['(%s)'] * len(keys))}", keys[::-1])
        assert await read_rows(database) == [[key] for key in keys], type_name


@pytest.mark.parametrize("chunk_rows", [1, 2, 4, 12])
async def test_follows_order_of_composite_key_with_odd_names(
    database: Database, monkeypatch: pytest.MonkeyPatch, chunk_rows: int
) -> None:
    monkeypatch.setattr(scan, "_FIRST_CHUNK_ROWS", chunk_rows)
    monkeypatch.setattr(scan, "_MAX_CHUNK_ROWS", chunk_rows)
    database.execute("""
        CREATE TABLE "My %s {0}" ("a""%s" int, "order" int, PRIMARY KEY ("order", "a""%s"));
        INSERT INTO "My %s {0}" SELECT a, b FROM generate_series(9, 11) a, generate_series(8, 11) b;
    """)
    expected = [[str(a), str(b)] for b in range(8, 12) for a in range(9, 12)]
    assert await read_rows(database, TableConfig('"My %s {0}"')) == expected


@pytest.mark.parametrize(
    ("encoded_database", "byte", "text"),
    [("SQL_ASCII", "e8", "\udce8"), ("WIN1252", "81", "\udc81")],
    indirect=["encoded_database"],
    ids=["SQL_ASCII", "WIN1252"],
)
async def test_continues_after_invalid_bytes(encoded_database: Database, byte: str, text: str) -> None:
    with psycopg.connect(encoded_database.dsn, client_encoding="UTF8") as connection:
        connection.execute("CREATE TABLE t (id text PRIMARY KEY, body text)")
        connection.execute(f"INSERT INTO t VALUES ('a', E'\\x{byte}'), (E'b\\x{byte}', ''), ('c', 'é')")
    assert await read_rows(encoded_database) == [["a", text], [f"b{text}", ""], ["c", "é"]]


async def test_sparse_filter_neither_ends_the_scan_nor_enlarges_a_chunk(database: Database) -> None:
    database.execute(NUMBERS)
    chunks = await read_chunks(database, TableConfig("t", where="t.id % 9 = 0 -- comment"))
    assert chunks == [*[[]] * 8, [["9"]], [], []]


async def test_reads_only_synced_and_routing_columns(database: Database) -> None:
    database.execute("CREATE TABLE t (secret text, org text, id int PRIMARY KEY); INSERT INTO t VALUES ('s', NULL, 1)")
    assert await read_rows(database, TableConfig("t", ["id"], "secret = 's'", stream="org/{org}")) == [[None, "1"]]


async def test_includes_partitions_but_not_inheriting_tables(database: Database) -> None:
    database.execute(f"""
        {NUMBERS} CREATE TABLE child () INHERITS (t); INSERT INTO child VALUES (11);
        CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST ((id)); CREATE TABLE rest PARTITION OF p DEFAULT;
        CREATE TABLE some_rows PARTITION OF p FOR VALUES IN (2, 5); INSERT INTO p SELECT * FROM ONLY t;
    """)
    for name in ("t", "p"):
        assert await read_rows(database, TableConfig(name)) == [[str(n)] for n in range(1, 11)]


async def test_holds_no_lock_and_no_snapshot_between_chunks(database: Database) -> None:
    database.execute(NUMBERS)
    async with open_scanner(database.dsn) as scanner:
        chunks = scanner.iter_chunks(lambda key, reason: pytest.fail(f"{key}: {reason}"))
        assert await anext(chunks) == [["1"]]
        xmin = "SELECT backend_xmin FROM pg_stat_activity WHERE pid = %s"
        assert database.value(xmin, [scanner.connection.info.backend_pid]) is None
        database.execute("LOCK t NOWAIT; DELETE FROM t WHERE id < 10")
        assert [row async for rows in chunks for row in rows] == [["10"]]


async def test_gives_up_if_table_stays_locked(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "_MAX_ATTEMPTS", 2)
    database.execute(NUMBERS)
    with database.connect() as connection:
        connection.execute("BEGIN; LOCK t")
        with pytest.raises((psycopg.errors.LockNotAvailable, psycopg.errors.QueryCanceled)):
            await read_rows(database)


async def test_fails_instead_of_omitting_rows_that_a_policy_hides(database: Database) -> None:
    database.execute(f"""
        {NUMBERS} CREATE ROLE scan_reader LOGIN; GRANT SELECT ON t TO scan_reader;
        ALTER TABLE t ENABLE ROW LEVEL SECURITY;
    """)
    async with open_scanner(database.server.dsn(database.name, "scan_reader")) as scanner:
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="row-level security"):
            await anext(scanner.iter_chunks(lambda key, reason: pytest.fail(f"{key}: {reason}")))
