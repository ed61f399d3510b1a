"""Exactly-once delivery in commit order while the connector, the cluster's leader and PostgreSQL fail under pgbench.

The reference is a second replication slot with the ``test_decoding`` plugin, which shares no code with the connector.
"""

import contextlib
import os
import random
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from durable_streams_client.sync import Client
from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.three_nodes import get_readiness, three_node_cluster
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, Process, Server, wait_until

pytestmark = pytest.mark.nightly(part="postgres")

TABLES = ("pgbench_accounts", "pgbench_branches", "pgbench_tellers", "pgbench_history")
FAULTS = ["connector"] * 20 + ["leader"] * 5 + ["postgres"]
TRANSACTIONS_PER_S = 300

Change = tuple[str, str, str, str]
"""A transaction ID, a table, an operation and a key."""


def read_reference(database: Database) -> list[Change]:
    changes = []
    for txid, line in database.execute(
        "SELECT xid::text, data FROM pg_logical_slot_get_changes('reference', NULL, NULL)"
    ):
        if match := re.match(r"table public\.(pgbench_\w+): (\w+): ", line):
            table = match[1]
            column = "id" if table == "pgbench_history" else f"{table.removeprefix('pgbench_')[0]}id"
            changes.append((txid, table, match[2].lower(), re.findall(rf" {column}\[integer\]:(\d+)", line)[-1]))
    return changes


@contextlib.contextmanager
def running_pgbench(database: Database, folder: Path) -> Iterator[Process]:
    options = ["--no-vacuum", "--client=4", f"--rate={TRANSACTIONS_PER_S}", "--time=3600"]
    command = [str(database.server.program("pgbench")), *options, database.dsn]
    process = Process(command, os.environ, folder, folder / "pgbench.log")
    try:
        yield process
    finally:
        process.kill()


def find_leader(nodes: Mapping[str, Server]) -> Server:
    leaders: list[Server] = []

    def has_leader() -> bool:
        leaders.extend(node for node in nodes.values() if "leader: leader in term" in get_readiness(node))
        return bool(leaders)

    wait_until(has_leader, "no leader was elected")
    return leaders[0]


def inject_faults(pipeline: Pipeline, connector: Process, nodes: Mapping[str, Server], folder: Path) -> None:
    """Inject each fault while changes flow, and leave a connector running."""
    rng, database = random.Random(0), pipeline.database
    with contextlib.ExitStack() as load:
        pgbench = load.enter_context(running_pgbench(database, folder))
        for fault in rng.sample(FAULTS, len(FAULTS)):
            offset = pipeline.stream.head().offset
            pipeline.wait_until(lambda old=offset: pipeline.stream.head().offset != old, f"no progress before {fault}")
            time.sleep(rng.uniform(0, 0.5))  # Some faults hit the catch-up, and others the steady state.
            assert pgbench.running, pgbench.stderr
            if fault == "connector":
                assert connector.running, connector.stderr
                connector.kill()
                connector = pipeline.launch()
            elif fault == "leader":
                leader = find_leader(nodes)
                leader.kill()
                leader.start()
            else:
                database.server.stop(immediate=True)
                load.close()
                database.server.start()
                pgbench = load.enter_context(running_pgbench(database, folder))
    running_clients = "SELECT FROM pg_stat_activity WHERE application_name = 'pgbench'"
    wait_until(lambda: not database.execute(running_clients), "pgbench is still connected")


def test_stream_equals_database_after_faults_during_pgbench(database: Database, tmp_path: Path) -> None:
    subprocess.run([database.server.program("pgbench"), "--initialize", database.dsn], check=True, capture_output=True)
    database.execute("ALTER TABLE pgbench_history ADD id serial PRIMARY KEY")
    with three_node_cluster(tmp_path) as nodes:
        target = ",".join(f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values())
        with Client(target) as client, contextlib.closing(Pipeline(database, client, target, tmp_path)) as pipeline:
            connector = pipeline.start(*TABLES)
            snapshot_rows = len(pipeline.events())
            database.execute("SELECT pg_create_logical_replication_slot('reference', 'test_decoding')")
            inject_faults(pipeline, connector, nodes, tmp_path)
            for table in TABLES:
                pipeline.assert_synced(table)
            events = pipeline.events()
    changes = [
        (each["headers"].get("txid"), each["type"], each["headers"]["operation"], each["key"]) for each in events
    ]
    duplicates = [change for change, count in Counter(changes).items() if count > 1]
    assert len(duplicates) == 0, f"changes appear twice, for example {duplicates[:3]}"
    reference = read_reference(database)
    for actual, expected in zip(changes[snapshot_rows:], reference, strict=True):
        assert actual == expected
    print(f"{snapshot_rows} snapshot rows and {len(reference)} changes; faults: {dict(Counter(FAULTS))}")
