"""PostgreSQL for tests: one server per session, and one database per test. A ``conftest.py`` imports the fixtures."""

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import psycopg
import pytest

from durable_streams_client.testing.postgres import LocalPostgres, running_postgres
from tests.support.server_process import free_ports, wait_until

SETTINGS = {"fsync": "off", "max_replication_slots": "20", "max_wal_senders": "20"}
_database_numbers = itertools.count(1)


class Database:
    """A database of a local server. Each call opens a connection, so that the server can be restarted in between."""

    def __init__(self, server: LocalPostgres, name: str = "postgres") -> None:
        self.server = server
        self.name = name
        self.dsn = server.dsn(name)

    def connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        """Open a connection in autocommit mode. It binds parameters on the client, so statements can be combined."""
        return psycopg.connect(self.dsn, autocommit=True, client_encoding="UTF8", cursor_factory=psycopg.ClientCursor)

    def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] | None = None) -> list[tuple[Any, ...]]:
        """Run statements in one transaction, and return the rows of the last one."""
        with self.connect() as connection:
            cursor = connection.execute(sql, parameters)
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description else []

    def value(self, sql: str, parameters: Sequence[Any] | None = None) -> Any:
        """Run statements as ``execute`` does, and return the only value of the result."""
        [(value,)] = self.execute(sql, parameters)
        return value

    @property
    def major_version(self) -> int:
        """The server's major version, such as 15."""
        return int(self.value("SHOW server_version_num")) // 10_000

    @contextlib.contextmanager
    def override_server_setting(self, name: str, value: str) -> Iterator[None]:
        """Change a setting of the whole server for the duration of a ``with`` block."""

        def apply(statement: str, expected: str) -> None:
            self.execute(statement)
            self.execute("SELECT pg_reload_conf()")
            wait_until(lambda: self.value(f"SHOW {name}") == expected, f"the server did not reload {name}")

        original = self.value(f"SHOW {name}")
        try:
            apply(f"ALTER SYSTEM SET {name} = '{value}'", value)
            yield
        finally:
            apply(f"ALTER SYSTEM RESET {name}", original)

    def drop_slots(self) -> None:
        """Disconnect the consumers of this database's replication slots, and drop the slots."""
        slots = "FROM pg_replication_slots WHERE database = current_database()"

        def try_to_drop() -> bool:
            self.execute(f"SELECT pg_terminate_backend(active_pid) {slots}")
            with contextlib.suppress(psycopg.errors.ObjectInUse, psycopg.errors.UndefinedObject):
                self.execute(f"SELECT pg_drop_replication_slot(slot_name) {slots}")
                return True
            return False

        wait_until(try_to_drop, "a replication slot is still in use")


@pytest.fixture(scope="session")
def postgres() -> Iterator[LocalPostgres]:
    """Yield the shared server. A test that stops it must start it again."""
    with running_postgres(free_ports(1)[0], SETTINGS) as server:
        yield server


@pytest.fixture
def database(postgres: LocalPostgres) -> Iterator[Database]:
    """Yield an empty database."""
    maintenance = Database(postgres)
    created = Database(postgres, f"test_{next(_database_numbers)}")
    maintenance.execute(f"CREATE DATABASE {created.name}")
    yield created
    created.drop_slots()
    maintenance.execute(f"DROP DATABASE {created.name} WITH (FORCE)")
