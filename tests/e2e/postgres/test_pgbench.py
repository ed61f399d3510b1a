"""Tenant streams under pgbench, other load and migrations, while the connector, the cluster and PostgreSQL fail.

The reference is a second replication slot with the ``test_decoding`` plugin, which shares no code with the connector.
``--seed`` selects other transactions, migrations and faults.
"""

import contextlib
import os
import random
import re
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from durable_streams_client.sync import Client
from durable_streams_client.testing.postgres import running_postgres
from tests.e2e.postgres.pipeline import Event, Pipeline
from tests.e2e.postgres.tenant_workload import LEDGER_TABLES, TABLES, TENANTS, Workload
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.postgres import SETTINGS, Database
from tests.support.server_process import LOOPBACK, Process, Server, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="postgres")

ROUTE = "org/{org_id}/db"
FAULTS = {"kill": 6, "pause": 3, "takeover": 3, "leader": 2, "outage": 1, "crash": 1, "restart": 1}
TAKEOVER_TIMEOUT_S = 3
PAUSE_S = 1.5
"""A pause exceeds the application's lock timeout, so any lock that the connector keeps makes a statement fail."""


class Change(NamedTuple):
    """A replicated change of a row. A deletion has no amount."""

    txid: str
    table: str
    operation: str
    key: str
    amount: int | None


class FaultInjector:
    """The faults of a deployment with an active connector and a standby."""

    def __init__(self, pipeline: Pipeline, workload: Workload, nodes: Mapping[str, Server], active: Process) -> None:
        self._pipeline = pipeline
        self._workload = workload
        self._nodes = nodes
        self._connectors = [active, self._launch()]

    def run(self, rng: random.Random) -> None:
        """Inject each fault while changes flow."""
        faults = list(Counter(FAULTS).elements())
        for fault in rng.sample(faults, len(faults)):
            self._wait_for_progress()
            time.sleep(rng.uniform(0, 2))  # Some faults hit the catch-up, and others the steady state.
            self._inject(fault)
            assert not self._workload.failures
        self._wait_for_progress()

    def _inject(self, fault: str) -> None:
        active = self._find_active()
        if fault == "kill":
            active.kill()
            self._connectors[self._connectors.index(active)] = self._launch()
        elif fault in ("pause", "takeover"):
            os.kill(active.pid, signal.SIGSTOP)
            time.sleep(PAUSE_S)
            if fault == "takeover":
                self._pipeline.wait_until(lambda: self._find_active() is not active, "the standby did not take over")
                self._wait_for_progress()
            os.kill(active.pid, signal.SIGCONT)
        elif fault in ("leader", "outage"):
            victims = [find_leader(self._nodes)] if fault == "leader" else list(self._nodes.values())
            for node in victims:
                node.kill()
            start_servers(*victims)
        else:
            self._workload.restart_server(immediate=fault == "crash")

    def _launch(self) -> Process:
        """Start a connector, and wait until it has reached the cluster. An outage before that would make it exit."""
        connector = self._pipeline.launch()
        self._pipeline.wait_until(lambda: "starting" in connector.stderr, "the connector did not start")
        return connector

    def _find_active(self) -> Process:
        """Return the connector that has started a session last. Each log line begins with its time."""
        return max(self._connectors, key=lambda each: re.findall(r".*following changes", each.stderr)[-1:])

    def _wait_for_progress(self) -> None:
        stream = self._pipeline.client.stream(ROUTE.format(org_id=0))
        offset = stream.head().offset
        self._pipeline.wait_until(lambda: stream.head().offset != offset, "the sync does not progress")
        for connector in self._connectors:
            assert connector.running, connector.stderr


def find_leader(nodes: Mapping[str, Server]) -> Server:
    leaders: list[Server] = []

    def has_leader() -> bool:
        leaders.extend(node for node in nodes.values() if "leader: leader in term" in get_readiness(node))
        return bool(leaders)

    wait_until(has_leader, "no leader was elected")
    return leaders[0]


def read_reference(database: Database) -> tuple[list[str], dict[int, list[Change]]]:
    """Return the IDs of all transactions in commit order, and each tenant's changes of the ledger tables."""
    txids = []
    changes = defaultdict(list)
    query = "SELECT xid::text, data FROM pg_logical_slot_get_changes('reference', NULL, NULL)"
    for txid, line in database.execute(query):
        if line.startswith("COMMIT"):
            txids.append(txid)
        elif (match := re.match(r"table public\.(\w+): (\w+): ", line)) and match[1] in LEDGER_TABLES:
            # An update has the old row and the new row.
            rows = re.findall(r" id\[integer\]:(\d+) org_id\[integer\]:(\d+) amount\[integer\]:(-?\d+)", line)
            (key, old_tenant, _) = rows[0]
            (_, tenant, amount) = rows[-1]
            operation = match[2].lower()
            if old_tenant != tenant:
                changes[int(old_tenant)].append(Change(txid, match[1], "delete", key, None))
                operation = "insert"
            changes[int(tenant)].append(Change(txid, match[1], operation, key, int(amount)))
    return txids, changes


def list_changes(events: Sequence[Event]) -> list[Change]:
    """Return the replicated changes. The events of snapshots have no transaction ID."""
    return [
        Change(txid, each["type"], each["headers"]["operation"], each["key"], each.get("value", {}).get("amount"))
        for each in events
        if (txid := each["headers"].get("txid"))
    ]


def check_changes(appends: Sequence[Sequence[Event]], txids: Sequence[str], expected: Sequence[Change]) -> None:
    """Check that a stream has each change once and in commit order, and each transaction in one append."""
    batches = [list_changes(events) for events in appends]
    changes = [change for batch in batches for change in batch]
    for actual, reference in zip((each for each in changes if each.table in LEDGER_TABLES), expected, strict=True):
        assert actual == reference
    assert not [each for each, count in Counter(changes).items() if count > 1 and each.table not in LEDGER_TABLES]
    ranks = {txid: rank for rank, txid in enumerate(txids)}
    assert not [(first, second) for first, second in pairwise(changes) if ranks[first.txid] > ranks[second.txid]]
    append_counts = Counter(txid for batch in batches for txid in {change.txid for change in batch})
    assert not [txid for txid, count in append_counts.items() if count > 1], "transactions span several appends"


def check_balances(appends: Sequence[Sequence[Event]]) -> None:
    """Check that a reader sees the same sum in all ledger tables after each append, including those of snapshots."""
    amounts: dict[str, dict[str, int]] = {table: {} for table in LEDGER_TABLES}
    for events in appends:
        for event in events:
            if event["type"] in amounts:
                amounts[event["type"]][event["key"]] = event.get("value", {}).get("amount", 0)
        sums = {table: sum(rows.values()) for table, rows in amounts.items()}
        assert len(set(sums.values())) == 1, f"{sums} after {events[:10]}"


def build_query(database: Database, table: str) -> str:
    """Return a query for the synced columns. PostgreSQL replicates generated columns only since version 18."""
    columns = database.value(f"""
        SELECT string_agg(attname, ', ') FROM pg_attribute
        WHERE attrelid = '{table}'::regclass AND attnum > 0 AND NOT attisdropped
            AND (attgenerated = '' OR current_setting('server_version_num')::integer >= 180000)
    """)
    return f"SELECT {columns} FROM {table}"


def wait_until_equal(pipeline: Pipeline, table: str, query: str, path: str) -> None:
    """Wait until a stream has the rows of a query. The connector may not have found the last migration yet."""
    wait_until(
        lambda: not pipeline.find_difference(table, query, path), lambda: pipeline.find_difference(table, query, path)
    )


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Mapping[str, Server]]:
    with three_node_cluster(tmp_path) as started:
        yield started


@pytest.fixture
def pipeline(nodes: Mapping[str, Server], tmp_path: Path) -> Iterator[Pipeline]:
    """Yield a pipeline from a server without autovacuum to three nodes."""
    target = ",".join(f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values())
    with (
        running_postgres(free_ports(1)[0], SETTINGS | {"autovacuum": "off"}) as server,
        Client(target) as client,
        contextlib.closing(Pipeline(Database(server), client, target, tmp_path)) as created,
    ):
        yield created


def test_faults_and_migrations_harm_neither_the_application_nor_the_tenant_streams(
    pipeline: Pipeline, nodes: Mapping[str, Server], pytestconfig: pytest.Config
) -> None:
    seed = pytestconfig.getoption("--seed") or 0
    database = pipeline.database
    workload = Workload(database, seed)
    tables = [{"name": table, "stream": ROUTE} for table in TABLES]
    connector = pipeline.start(*tables, takeover_timeout=f"{TAKEOVER_TIMEOUT_S}s")
    database.execute("SELECT pg_create_logical_replication_slot('reference', 'test_decoding')")
    with workload.running():
        FaultInjector(pipeline, workload, nodes, connector).run(random.Random(seed))
    assert not workload.failures
    assert workload.completed["migrations"] > 0
    assert workload.completed["pgbench"] > 0

    paths = [ROUTE.format(org_id=tenant) for tenant in range(TENANTS)]
    for table in TABLES:
        for tenant, path in enumerate(paths):
            wait_until_equal(pipeline, table, f"{build_query(database, table)} WHERE org_id = {tenant}", path)
    pipeline.catch_up()
    verification = pipeline.verify()
    assert verification.returncode == 0, verification.stdout + verification.stderr

    txids, reference = read_reference(database)
    for tenant, path in enumerate(paths):
        assert reference[tenant]
        check_changes(pipeline.appends(path), txids, reference[tenant])
        check_balances(pipeline.appends(path))
    print(f"{dict(workload.completed)}; {sum(map(len, reference.values()))} changes of the ledger tables")
