"""A database, connector processes and a stream, with the checks that compare the stream with the database."""

import json
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.postgres.config import BOOKKEEPING_TYPE, default_slot_name
from durable_streams_client.state import Collection, StateSchema
from durable_streams_client.state.sync import StreamDB
from durable_streams_client.sync import Client
from tests.support.postgres import Database
from tests.support.server_process import Process, clean_environment, wait_until

BARRIER = "barrier"
"""A table that every connector syncs. Once one of its rows is in the stream, so is every earlier transaction."""
KEY_FIELD = "_key"
"""The field to which ``StreamDB`` copies an event's key. It is not a column, so that no value is overwritten."""

Row = dict[str, Any]
Event = dict[str, Any]


class Pipeline:
    """The connectors that sync one database to one stream."""

    def __init__(self, database: Database, client: Client, target: str, folder: Path, *arguments: str) -> None:
        """Prepare the database. Tests read with ``client``; the connectors get ``target`` and ``arguments``."""
        self.database = database
        self.stream = client.stream(f"postgres/{database.name}", content_type="application/json")
        self.slot = default_slot_name(self.stream.path)
        self._target, self._arguments = target, arguments
        self._folder = folder
        self._config_file = folder / "connector.toml"
        self._connectors: list[Process] = []
        self._appends: list[list[Event]] = []
        self._offset = self._last_barrier = None
        database.execute(f"CREATE TABLE {BARRIER} (id serial PRIMARY KEY)")

    def configure(self, *tables: str | Mapping[str, Any], **settings: Any) -> None:
        """Write the config file. A table is a name, or the keys of a ``[[tables]]`` section."""
        lines = _toml_lines({"dsn": self.database.dsn, "stream": self.stream.path, **settings})
        for table in (*tables, BARRIER):
            lines += ["[[tables]]", *_toml_lines({"name": table} if isinstance(table, str) else table)]
        self._config_file.write_text("\n".join(lines))

    def launch(self, target: str | None = None) -> Process:
        """Start a connector process without waiting for it. ``target`` overrides the pipeline's."""
        command = [sys.executable, "-m", "durable_streams_client.cli", "postgres", "sync"]
        command += ["--config", str(self._config_file), "--target", target or self._target, *self._arguments]
        log = self._folder / f"connector-{len(self._connectors)}.log"
        self._connectors.append(Process(command, clean_environment(), self._folder, log))
        return self._connectors[-1]

    def start(self, *tables: str | Mapping[str, Any], **settings: Any) -> Process:
        """Configure and launch a connector, and wait until it has completed its snapshot."""
        self.configure(*tables, **settings)
        connector = self.launch()
        self.catch_up()
        return connector

    def close(self) -> None:
        for connector in self._connectors:
            connector.kill()

    def wait_until(self, condition: Callable[[], object], message: str) -> None:
        """Poll a condition. Fail with the connectors' logs if it times out or if no connector is running."""

        def report() -> str:
            return "\n".join([message, *(f"{each.log}:\n{each.stderr[-3_000:]}" for each in self._connectors[-2:])])

        def check() -> bool:
            assert any(connector.running for connector in self._connectors), f"the connector exited: {report()}"
            return bool(condition())

        wait_until(check, report)

    def catch_up(self) -> None:
        """Wait until the stream has everything that was committed before this call."""
        for _ in range(2):  # The first barrier may arrive as part of a snapshot, which is not in commit order.
            key = str(self.database.value(f"INSERT INTO {BARRIER} DEFAULT VALUES RETURNING id"))
            self.wait_until(lambda key=key: self.appends() and self._last_barrier == key, "the stream did not catch up")

    def slot_value(self, expression: str) -> Any:
        """Evaluate an SQL expression on the slot's row in ``pg_replication_slots``. Return None if there is none."""
        return self.database.value(
            f"SELECT (SELECT {expression} FROM pg_replication_slots WHERE slot_name = '{self.slot}')"
        )

    def appends(self) -> list[list[Event]]:
        """Return the events of each append so far. Only a gRPC client sees where appends end."""
        while True:
            try:
                page = self.stream.read() if self._offset is None else self.stream.read(self._offset)
            except StreamNotFoundError:
                return []
            self._offset = page.next_offset
            for body in page.bodies:
                self._appends.append(events := json.loads(b"[%s]" % body))
                barriers = [event["key"] for event in events if event.get("type") == BARRIER]
                self._last_barrier = barriers[-1] if barriers else self._last_barrier
            if page.up_to_date:
                return self._appends

    def events(self, table: str | None = None) -> list[Event]:
        """Return the change events of one table, or of all tables that the test created."""
        events = [event for append in self.appends() for event in append]
        if table is not None:
            return [event for event in events if event.get("type") == table]
        return [event for event in events if event.get("type") not in (None, BARRIER, BOOKKEEPING_TYPE)]

    def changes(self, table: str) -> list[tuple[str, str]]:
        """Return the operation and the key of each event of a table."""
        return [(event["headers"]["operation"], event["key"]) for event in self.events(table)]

    def rows(self, table: str) -> dict[str, Row]:
        """Return a table's rows by key, as a new ``StreamDB`` materializes them."""

        class Schema(StateSchema):
            rows = Collection(table, key=KEY_FIELD)

        malformed: list[object] = []
        with StreamDB(self.stream, Schema, on_malformed=malformed.append) as db:
            items = db[Schema.rows].items()
        assert not malformed
        return {key: {name: value for name, value in row.items() if name != KEY_FIELD} for key, row in items}

    def assert_synced(self, table: str, query: str | None = None) -> None:
        """Catch up, and check that the materialized rows equal the result of ``query``, by default ``SELECT *``."""
        self.catch_up()
        with self.database.connect() as connection:
            cursor = connection.execute(query or f"SELECT * FROM {table}")
            names = [column.name for column in cursor.description or ()]
            expected = _count_rows([dict(zip(names, row, strict=True)) for row in cursor])
        actual = _count_rows(list(self.rows(table).values()))
        missing, extra = ([row[:300] for row in rows][:5] for rows in (expected - actual, actual - expected))
        assert not missing + extra, f"{table} differs\nonly in PostgreSQL: {missing}\nonly in the stream: {extra}"


def _toml_lines(settings: Mapping[str, Any]) -> list[str]:
    return [f"{name.replace('_', '-')} = {json.dumps(value)}" for name, value in settings.items()]


def _count_rows(rows: Sequence[Row]) -> Counter[str]:
    def format_timestamp(value: datetime) -> str:
        return value.isoformat(timespec="microseconds")

    return Counter(json.dumps(row, sort_keys=True, default=format_timestamp) for row in rows)
