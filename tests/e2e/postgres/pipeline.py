"""A database, connector processes and streams, with the checks that compare the streams with the database."""

import contextlib
import json
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import httpx

from durable_streams_client.errors import RetentionGoneError, StreamNotFoundError
from durable_streams_client.postgres.config import BOOKKEEPING_TYPE, default_slot_name
from durable_streams_client.postgres.metrics import PREFIX
from durable_streams_client.postgres.position import parse_lsn
from durable_streams_client.state import Collection, StateSchema
from durable_streams_client.state.sync import StreamDB
from durable_streams_client.sync import Client
from durable_streams_client.types import START, Offset
from tests.support.postgres import Database
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    Process,
    Server,
    clean_environment,
    free_ports,
    wait_until,
)

BARRIER = "barrier"
"""A table that every connector syncs. Writing to it advances the WAL, and makes the connector use the main stream."""
KEY_FIELD = "_key"
"""The field to which ``StreamDB`` copies an event's key. It is not a column, so that no value is overwritten."""
_CONTROL_POLL_INTERVAL_S = 0.1
"""The connector stores a checkpoint about once per second, so faster polls only use CPU."""

Row = dict[str, Any]
Event = dict[str, Any]


class Pipeline:
    """The connectors that sync one database to a main stream, and to tenant streams.

    A ``stream`` argument is the path of a tenant's stream. It defaults to the main stream.
    """

    def __init__(self, database: Database, client: Client, target: str, folder: Path, *arguments: str) -> None:
        """Prepare the database. Tests read with ``client``; the connectors get ``target`` and ``arguments``."""
        self.database = database
        self.stream = client.stream(f"postgres/{database.name}", content_type="application/json")
        self.client = client
        self.slot = default_slot_name(self.stream.path)
        self._target = target
        self._arguments = arguments
        self._folder = folder
        self._config_file = folder / "connector.toml"
        self._connectors: list[Process] = []
        self._ops_address = ""
        self._histories: dict[str, tuple[Offset, list[list[Event]]]] = {}
        database.execute(f"CREATE TABLE {BARRIER} (id serial PRIMARY KEY)")

    def configure(self, *tables: str | Mapping[str, Any], **settings: Any) -> None:
        """Write the config file. A table is a name, or the keys of a ``[[tables]]`` section.

        Compaction is off by default, so that tests can inspect the whole history.
        """
        lines = _toml_lines({"dsn": self.database.dsn, "stream": self.stream.path, "compact": False, **settings})
        for table in (*tables, BARRIER):
            lines += ["[[tables]]", *_toml_lines({"name": table} if isinstance(table, str) else table)]
        self._config_file.write_text("\n".join(lines))

    def launch(self, target: str | None = None, environment: Mapping[str, str] | None = None) -> Process:
        """Start a connector process without waiting for it. ``target`` overrides the pipeline's."""
        log = self._folder / f"connector-{len(self._connectors)}.log"
        variables = {**clean_environment(), **(environment or {})}
        self._ops_address = f"{LOOPBACK}:{free_ports(1)[0]}"
        command = self._build_command("sync", "--ops", self._ops_address, "--target", target or self._target)
        self._connectors.append(Process([*command, *self._arguments], variables, self._folder, log))
        return self._connectors[-1]

    def verify(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Run ``postgres verify`` to completion."""
        return self.run("verify", "--target", self._target, *self._arguments, *options)

    def run(self, name: str, *options: str) -> subprocess.CompletedProcess[str]:
        """Run a ``postgres`` command with the config file to completion."""
        command = self._build_command(name, *options)
        return subprocess.run(
            command, env=clean_environment(), capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False
        )

    def _build_command(self, name: str, *options: str) -> list[str]:
        program = [sys.executable, "-m", "durable_streams_client.cli"]
        return [*program, "postgres", name, "--config", str(self._config_file), *options]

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

    def catch_up(self, suspended: Container[str] = ()) -> None:
        """Wait until the streams have everything that was committed before this call, and no snapshot is due.

        The connector finds DDL by polling, so it may not know of DDL that no write to the table has followed.

        Args:
            suspended: The event types whose snapshots cannot complete.
        """
        [(lsn, server_start)] = self.database.execute(f"""
            SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; INSERT INTO {BARRIER} DEFAULT VALUES
            RETURNING pg_current_wal_insert_lsn()::text, pg_postmaster_start_time()::text
        """)

        def has_caught_up() -> bool:
            time.sleep(_CONTROL_POLL_INTERVAL_S)
            records = self.read_control()
            tables = {key.removeprefix("table/"): each for key, each in records.items() if key.startswith("table/")}
            if any(state["needs_snapshot"] for name, state in tables.items() if name not in suspended):
                return False
            # A checkpoint from before a restart may refer to a WAL that was lost.
            checkpoint = records.get("checkpoint", {})
            return checkpoint.get("server_start") == server_start and checkpoint["lsn"] > parse_lsn(lsn)

        self.wait_until(has_caught_up, "the streams did not catch up")

    def read_control(self) -> dict[str, Row]:
        """Return the current records of the control stream by key."""
        try:
            events = self.client.stream(f"{self.stream.path}/-/sync").read_all().json()
        except StreamNotFoundError, RetentionGoneError:
            return {}
        records = {event["key"]: event.get("value") for event in events if "key" in event}
        return {key: value for key, value in records.items() if value is not None}

    def wait_until_ready(self) -> None:
        """Wait until ``/readyz`` of the latest connector returns 200."""
        self.wait_until(lambda: self._get("/readyz").status_code == 200, "the connector is not ready")

    def wait_for_problem(self, text: str) -> None:
        """Wait until ``/readyz`` of the latest connector counts a problem, and its log has one with ``text``."""

        def is_reported() -> bool:
            response = self._get("/readyz")
            is_logged = any(
                "sync problem" in line and text in line for line in self._connectors[-1].stderr.splitlines()
            )
            return response.status_code == 503 and "problems: " in response.text and is_logged

        self.wait_until(is_reported, f"the connector does not report {text!r}")

    def read_metric(self, name: str) -> float:
        """Return a metric of the latest connector. ``name`` has no prefix."""
        (value,) = re.findall(rf"^{PREFIX}{name}{{.*}} (\S+)$", self._get("/metrics").text, re.MULTILINE)
        return float(value)

    def _get(self, path: str) -> httpx.Response:
        try:
            return httpx.get(f"http://{self._ops_address}{path}", timeout=READY_TIMEOUT_S, verify=False)
        except httpx.ConnectError:
            return httpx.Response(502)  # The connector is not listening yet.

    def snapshots(self) -> list[str]:
        """Return the event type of each snapshot that the latest connector has started."""
        return re.findall(r"starting a snapshot.* type=(\S+)", self._connectors[-1].stderr)

    def slot_value(self, expression: str) -> Any:
        """Evaluate an SQL expression on the slot's row in ``pg_replication_slots``. Return None if there is none."""
        return self.database.value(
            f"SELECT (SELECT {expression} FROM pg_replication_slots WHERE slot_name = '{self.slot}')"
        )

    def appends(self, stream: str | None = None) -> list[list[Event]]:
        """Return the events of each append so far. Only a gRPC client sees where appends end."""
        path = stream or self.stream.path
        offset, appends = self._histories.get(path, (START, []))
        while True:
            try:
                page = self.client.stream(path).read(offset)
            except StreamNotFoundError:
                return []
            offset = page.next_offset
            appends += [json.loads(b"[%s]" % body) for body in page.bodies]
            self._histories[path] = offset, appends
            if page.up_to_date:
                return appends

    def events(self, table: str | None = None, stream: str | None = None) -> list[Event]:
        """Return the change events of one table, or of all tables that the test created."""
        events = [event for append in self.appends(stream) for event in append]
        if table is not None:
            return [event for event in events if event.get("type") == table]
        return [event for event in events if event.get("type") not in (None, BARRIER, BOOKKEEPING_TYPE)]

    def changes(self, table: str, stream: str | None = None) -> list[tuple[str, str]]:
        """Return the operation and the key of each event of a table."""
        return [(event["headers"]["operation"], event["key"]) for event in self.events(table, stream)]

    def rows(self, table: str, stream: str | None = None) -> dict[str, Row]:
        """Return a table's rows by key, as a new ``StreamDB`` materializes them."""

        class Schema(StateSchema):
            rows = Collection(table, key=KEY_FIELD)

        malformed: list[object] = []
        source = self.client.stream(stream or self.stream.path, content_type="application/json")
        with StreamDB(source, Schema, on_malformed=malformed.append) as db:
            items = db[Schema.rows].items()
        assert not malformed
        return {key: {name: value for name, value in row.items() if name != KEY_FIELD} for key, row in items}

    def assert_synced(self, table: str, query: str | None = None, stream: str | None = None) -> None:
        """Catch up, and check that the materialized rows equal the result of ``query``, by default ``SELECT *``."""
        self.catch_up()
        difference = self.find_difference(table, query, stream)
        assert not difference, difference

    def wait_until_synced(self, table: str, query: str | None = None, stream: str | None = None) -> None:
        """Wait for the connector to find a change that replication does not report, and then check the rows."""
        self.wait_until(lambda: not self.find_difference(table, query, stream), f"{table} still differs")
        self.assert_synced(table, query, stream)

    def find_difference(self, table: str, query: str | None = None, stream: str | None = None) -> str:
        """Describe how the materialized rows differ from the result of ``query`` now. Return "" if they are equal."""
        with self.database.connect() as connection:
            cursor = connection.execute(query or f"SELECT * FROM {table}")
            names = [column.name for column in cursor.description or ()]
            expected = _count_rows([dict(zip(names, row, strict=True)) for row in cursor])
        actual = _count_rows(list(self.rows(table, stream).values()))
        missing, extra = ([row[:300] for row in rows][:5] for rows in (expected - actual, actual - expected))
        if not missing + extra:
            return ""
        path = stream or self.stream.path
        return f"{table} differs in {path}\nonly in PostgreSQL: {missing}\nonly in the stream: {extra}"


@contextlib.contextmanager
def open_pipeline(database: Database, node: Server, folder: Path) -> Iterator[Pipeline]:
    """Yield a pipeline to a node without authentication, over gRPC."""
    target = f"{LOOPBACK}:{node.ports['grpc']}"
    with Client(target) as client, contextlib.closing(Pipeline(database, client, target, folder)) as pipeline:
        yield pipeline


def _toml_lines(settings: Mapping[str, Any]) -> list[str]:
    return [f"{name.replace('_', '-')} = {json.dumps(value)}" for name, value in settings.items()]


def _count_rows(rows: Sequence[Row]) -> Counter[str]:
    def format_timestamp(value: datetime) -> str:
        return value.isoformat(timespec="microseconds")

    return Counter(json.dumps(row, sort_keys=True, default=format_timestamp) for row in rows)
