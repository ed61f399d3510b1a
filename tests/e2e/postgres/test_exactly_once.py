"""Atomicity, order and exactly-once delivery, also when a connector is killed or paused."""

import contextlib
import os
import signal
from pathlib import Path

import httpx
import pytest

from durable_streams_client.state import Collection, StateSchema
from durable_streams_client.state.sync import StreamDB
from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.support.gateway_process import GatewayServer
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Server, running, running_server

pytestmark = pytest.mark.nightly(part="postgres")

LOG = "CREATE TABLE log (id int PRIMARY KEY, n int DEFAULT 0);"
TXID = "SELECT pg_current_xact_id()::xid::text"
MANY_ROWS = 50_000
"""Enough rows that the connector is still writing them when a test sees the first ones."""


class Schema(StateSchema):
    log = Collection("log", key="id")


def inserts(*keys: int) -> list[tuple[str, str]]:
    return [("insert", str(key)) for key in keys]


def wait_until_received(pipeline: Pipeline, lsn: str) -> None:
    """Wait until the connector has sent two status updates since PostgreSQL sent it the WAL after ``lsn``."""
    for _ in range(2):  # The first may have been sent before the WAL arrived.
        now = pipeline.database.value("SELECT now()::text")
        replied = (
            f"(SELECT sent_lsn > '{lsn}' AND reply_time > '{now}' FROM pg_stat_replication WHERE pid = active_pid)"
        )
        pipeline.wait_until(lambda sql=replied: pipeline.slot_value(sql), "the connector sent no status update")


def test_transaction_is_one_append_with_its_txid(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG + "CREATE TABLE other (id int PRIMARY KEY)")
    pipeline.start("log", "other", max_append_bytes="16KiB").kill()
    # A backlog makes the connector fill its appends. These transactions do not divide an append evenly.
    txids = [
        database.value(
            f"INSERT INTO log SELECT generate_series({first}, {first} + 59); INSERT INTO other VALUES ({first}); {TXID}"
        )
        for first in range(0, 3_000, 60)
    ]
    pipeline.launch()
    pipeline.assert_synced("log")
    assert [event["headers"]["txid"] for event in pipeline.events()] == [txid for txid in txids for _ in range(61)]
    for txid in txids:
        assert sum(any(event["headers"].get("txid") == txid for event in append) for append in pipeline.appends()) == 1


def test_transactions_appear_in_commit_order(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG)
    pipeline.start("log")
    with database.connect() as early, database.connect() as aborted:
        early.execute("BEGIN; INSERT INTO log VALUES (1); SAVEPOINT s; INSERT INTO log VALUES (8); ROLLBACK TO s")
        aborted.execute("BEGIN; INSERT INTO log VALUES (9)")
        database.execute("INSERT INTO log VALUES (2)")
        pipeline.catch_up()
        aborted.execute("ROLLBACK")
        early.execute("INSERT INTO log VALUES (3); COMMIT")
    pipeline.assert_synced("log")
    assert pipeline.changes("log") == inserts(2, 1, 3)


def test_reader_can_wait_for_txid(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG)
    pipeline.start("log")
    with StreamDB(pipeline.stream, Schema) as db:
        txid = database.value(f"INSERT INTO log SELECT generate_series(1, 20000); {TXID}")
        db.wait_for_txid(txid, timeout_s=READY_TIMEOUT_S)
        assert len(db[Schema.log]) == 20_000


def test_slot_advances_only_after_acknowledgement(database: Database, tmp_path: Path) -> None:
    database.execute(LOG)
    with running_server() as node:
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        with Client(target) as client, contextlib.closing(Pipeline(database, client, target, tmp_path)) as pipeline:
            connector = pipeline.start("log", takeover_timeout="2s")
            assert node.process is not None
            os.kill(node.process.pid, signal.SIGSTOP)
            before_commit = database.value("INSERT INTO log VALUES (1) RETURNING pg_current_wal_insert_lsn()::text")
            wait_until_received(pipeline, before_commit)
            assert pipeline.slot_value(f"confirmed_flush_lsn <= '{before_commit}'")
            connector.kill()
            node.kill()  # The append is lost with the node's socket buffer.
            node.start()
            pipeline.launch()
            pipeline.assert_synced("log")
            assert ["txid" in event["headers"] for event in pipeline.events("log")] == [True]
            pipeline.wait_until(
                lambda: pipeline.slot_value(f"confirmed_flush_lsn > '{before_commit}'"), "the slot did not advance"
            )


def launch_standby(pipeline: Pipeline) -> None:
    standby = pipeline.launch()
    pipeline.wait_until(lambda: "standby" in standby.stderr, "the second connector did not become a standby")


def test_standby_takes_over_from_killed_connector(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG)
    active = pipeline.start("log")
    pipeline.wait_until(lambda: pipeline.slot_value("active"), "replication did not start")
    walsender = pipeline.slot_value("active_pid")
    launch_standby(pipeline)
    database.execute("INSERT INTO log VALUES (1)")
    pipeline.catch_up()
    assert pipeline.slot_value("active_pid") == walsender
    database.execute("INSERT INTO log VALUES (2)")
    active.kill()
    database.execute("INSERT INTO log VALUES (3)")
    pipeline.assert_synced("log")
    assert pipeline.changes("log") == inserts(1, 2, 3)


def test_paused_connector_is_fenced(
    database: Database, pipeline: Pipeline, shared_node: Server, tmp_path: Path
) -> None:
    """A paused gateway holds an append of the paused connector, and delivers it after the takeover."""
    database.execute(LOG)
    pipeline.configure("log", takeover_timeout="2s")
    with running(GatewayServer(tmp_path / "gateway", [f"{LOOPBACK}:{shared_node.ports['grpc']}"])) as gateway:
        assert gateway.process is not None
        paused = pipeline.launch(gateway.url)
        pipeline.catch_up()
        os.kill(gateway.process.pid, signal.SIGSTOP)
        before_commit = database.value("INSERT INTO log VALUES (1) RETURNING pg_current_wal_insert_lsn()::text")
        wait_until_received(pipeline, before_commit)
        os.kill(paused.pid, signal.SIGSTOP)
        successor = pipeline.launch()
        database.execute("UPDATE log SET n = 1")
        pipeline.catch_up()
        os.kill(gateway.process.pid, signal.SIGCONT)
        # The gateway serves this request after the append. The connector, once resumed, would cancel the append.
        httpx.head(gateway.stream(pipeline.stream.path)).raise_for_status()
        os.kill(paused.pid, signal.SIGCONT)
        pipeline.wait_until(lambda: "standby" in paused.stderr, "the fenced connector did not become a standby")
        successor.kill()
        database.execute("INSERT INTO log VALUES (2)")
        pipeline.assert_synced("log")
        paused.kill()
    assert pipeline.changes("log") == [("insert", "1"), ("update", "1"), ("insert", "2")]


def test_snapshot_is_consistent_with_concurrent_writes(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG + f"INSERT INTO log SELECT generate_series(1, {MANY_ROWS})")
    pipeline.configure("log")
    pipeline.launch()

    def write_until_replicated() -> bool:
        database.execute(f"UPDATE log SET n = n + 1 WHERE id = {MANY_ROWS}")
        return any("txid" in event["headers"] for append in pipeline.appends()[-2:] for event in append[-2:])

    pipeline.wait_until(write_until_replicated, "no change followed the snapshot")
    pipeline.assert_synced("log")
    counts = [event["value"]["n"] for event in pipeline.events("log") if event["key"] == str(MANY_ROWS)]
    assert counts == list(range(counts[0], counts[-1] + 1))


def test_kill_during_snapshot_repeats_no_row(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG + f"INSERT INTO log SELECT generate_series(1, {MANY_ROWS})")
    pipeline.configure("log", max_append_bytes="16KiB")
    connector = pipeline.launch()
    pipeline.wait_until(lambda: pipeline.events("log"), "the snapshot did not start")
    connector.kill()
    assert len(pipeline.events("log")) < MANY_ROWS
    database.execute(f"DELETE FROM log WHERE id IN (1, {MANY_ROWS}); UPDATE log SET n = 1 WHERE id = 2")
    pipeline.start("log")
    pipeline.assert_synced("log")
    replicated = [("delete", "1"), ("delete", str(MANY_ROWS)), ("update", "2")]
    assert sorted(pipeline.changes("log")) == sorted([*inserts(*range(1, MANY_ROWS)), *replicated])


def test_kill_inside_large_transaction_repeats_no_change(database: Database, pipeline: Pipeline) -> None:
    database.execute(LOG)
    connector = pipeline.start("log", max_append_bytes="16KiB")
    txid = database.value(f"INSERT INTO log SELECT generate_series(1, {MANY_ROWS}); {TXID}")
    written = 0
    for size in ("24KiB", "40KiB", "1MiB"):  # Each successor splits the transaction at other rows.
        pipeline.wait_until(lambda old=written: len(pipeline.events("log")) > old, "the transaction made no progress")
        connector.kill()
        written = len(pipeline.events("log"))
        assert written < MANY_ROWS
        pipeline.configure("log", max_append_bytes=size)
        connector = pipeline.launch()
    pipeline.assert_synced("log")
    assert pipeline.changes("log") == inserts(*range(1, MANY_ROWS + 1))
    assert {event["headers"]["txid"] for event in pipeline.events("log")} == {txid}
