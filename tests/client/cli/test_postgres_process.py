"""Tests of ``durable-streams postgres`` as a process, against a real PostgreSQL server and a node."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.cli.main import main
from durable_streams_client.cli.postgres import DSN_ENV
from durable_streams_client.testing import running_node
from tests.support.postgres import Database, database, postgres
from tests.support.server_process import Process, clean_environment, free_ports, wait_until

__all__ = ["database", "postgres"]

pytestmark = pytest.mark.nightly(part="postgres")

SYNC_FLAGS = ["--table", "todos", "--stream", "app/db", "--slot", "app"]


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    with running_node() as node:
        yield node.target


@pytest.fixture
def environ(database: Database, target: str) -> dict[str, str]:
    return {DSN_ENV: database.server.dsn(database.name, "postgres:hunter2"), "DURABLE_STREAMS_TARGET": target}


@contextlib.contextmanager
def running_connector(environ: dict[str, str], log: Path, phase: str) -> Iterator[tuple[Process, str]]:
    """Yield a connector that has reached ``phase``, and the URL of its ops listener."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = [*SYNC_FLAGS, "--ops", address, "--log-level", "debug"]
    command = [sys.executable, "-m", "durable_streams_client.cli", "postgres", "sync", *flags]
    process = Process(command, clean_environment() | environ, log.parent, log)

    def has_reached_phase() -> bool:
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"http://{address}/readyz").text == f"{phase}\n"
        return False

    try:
        wait_until(has_reached_phase, lambda: process.stderr)
        yield process, f"http://{address}"
    finally:
        process.kill()
    assert "hunter2" not in process.stderr


def test_sync_status_and_drop(
    database: Database, environ: dict[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*argv: str) -> int:
        return main(["postgres", *argv, "--slot", "app"], environ)

    database.execute("CREATE TABLE todos (id int PRIMARY KEY)")
    assert run("status") == 3
    with (
        running_connector(environ, tmp_path / "active.log", "streaming") as (active, url),
        running_connector(environ, tmp_path / "standby.log", "standby") as (standby, standby_url),
    ):
        database.execute("INSERT INTO todos VALUES (1)")
        counted = 'durable_streams_postgres_changes_total{slot="app"} 1.0'
        wait_until(lambda: counted in httpx.get(f"{url}/metrics").text, "the change was not counted")
        wait_until(lambda: "retained_wal_bytes{" in httpx.get(f"{standby_url}/metrics").text, "no slot metrics")
        metrics = httpx.get(f"{standby_url}/metrics").text
        assert 'durable_streams_postgres_active{slot="app"} 0.0' in metrics
        assert run("status", "-o", "json") == 0
        output = capsys.readouterr().out
        expected = {"state": "active", "has_active_connector": True, "standbys": 1, "tables": ["public.todos"]}
        assert expected.items() <= json.loads(output).items()
        assert "hunter2" not in metrics + output
        assert run("drop", "--yes") == 1
        assert "stop all its connectors first" in capsys.readouterr().err
        assert (standby.terminate(), active.terminate()) == (0, 0)
        assert "Traceback" not in active.stderr + standby.stderr

    sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name <> ''"
    wait_until(lambda: database.value(sessions) == 0, "a connector is still connected")
    assert (run("drop"), run("status")) == (2, 0)
    assert (run("drop", "--yes"), run("status")) == (0, 3)
    database.execute("UPDATE todos SET id = 2")


def test_setup_prints_sql_with_which_a_reading_role_can_sync(
    database: Database, environ: dict[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    database.execute("CREATE TABLE todos (id int PRIMARY KEY)")
    assert main(["postgres", "setup", *SYNC_FLAGS, "--role", "cli_reader"], environ) == 0
    assert database.value("SELECT count(*) FROM pg_publication") == 0
    database.execute(capsys.readouterr().out)
    environ[DSN_ENV] = database.server.dsn(database.name, "cli_reader")
    with running_connector(environ, tmp_path / "log", "streaming") as (_, url):
        assert httpx.get(f"{url}/readyz").status_code == 200


def test_verify_lists_and_repairs_differences(
    database: Database, environ: dict[str, str], target: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def delete_row() -> None:
        async with Client(target) as client:
            await client.stream("app/db").append({"type": "todos", "key": "1", "headers": {"operation": "delete"}})

    verify = ["postgres", "verify", *SYNC_FLAGS]
    database.execute("CREATE TABLE todos (id int PRIMARY KEY); INSERT INTO todos VALUES (1), (2)")
    with running_connector(environ, tmp_path / "log", "streaming"):
        assert main(verify, environ) == 0
        assert capsys.readouterr().out == "the streams equal the tables\n"
        asyncio.run(delete_row())
        assert main([*verify, "-o", "json"], environ) == 1
        output = capsys.readouterr()
        assert json.loads(output.out) == [{"type": "todos", "stream": "app/db", "key": "1", "kind": "missing"}]
        assert "pass --repair" in output.err
        assert main([*verify, "--repair"], environ) == 0


def test_connector_is_live_but_not_ready_while_database_is_unreachable(target: str, tmp_path: Path) -> None:
    environ = {DSN_ENV: "postgresql://app:hunter2@127.0.0.1:1/app", "DURABLE_STREAMS_TARGET": target}
    with running_connector(environ, tmp_path / "log", "connecting") as (process, url):
        wait_until(lambda: "reconnecting" in process.stderr, "the failure was not logged")
        assert [httpx.get(f"{url}/{path}").status_code for path in ("livez", "readyz", "other")] == [200, 503, 404]
        assert process.terminate() == 0


def test_failed_preflight_prints_each_fix(
    database: Database, environ: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    database.execute("CREATE TABLE todos (id int)")
    assert main(["postgres", "sync", "--table", "todos", "--stream", "app/other"], environ) == 1
    assert "\n  Fix: ALTER TABLE public.todos ADD PRIMARY KEY (id);\n" in capsys.readouterr().err


def test_refuses_stream_that_is_not_json(
    database: Database, environ: dict[str, str], target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def create_text_stream() -> None:
        async with Client(target) as client:
            await client.stream("text").create(content_type="text/plain")

    asyncio.run(create_text_stream())
    database.execute("CREATE TABLE todos (id int PRIMARY KEY)")
    assert main(["postgres", "sync", "--table", "todos", "--stream", "text"], environ) == 1
    assert "has the content type text/plain" in capsys.readouterr().err
    assert database.value("SELECT count(*) FROM pg_publication") == 0
    assert database.value("SELECT count(*) FROM pg_replication_slots WHERE database = current_database()") == 0


def test_unknown_stream_lists_existing_slots(
    database: Database, environ: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    database.execute("SELECT pg_create_logical_replication_slot('durable_streams_old', 'pgoutput')")
    assert main(["postgres", "drop", "--stream", "typo", "--yes"], environ) == 3
    assert "--slot with one of: durable_streams_old" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_signal_warns_that_slot_retains_wal(
    database: Database, environ: dict[str, str], tmp_path: Path, number: int
) -> None:
    database.execute("CREATE TABLE todos (id int PRIMARY KEY)")
    with running_connector(environ, tmp_path / "log", "streaming") as (process, _):
        os.kill(process.pid, number)
        wait_until(lambda: "the replication slot retains WAL" in process.stderr, "no warning was logged")
