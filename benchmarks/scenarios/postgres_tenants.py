"""The tenants scenario: one connector and one slot route a table to one stream per tenant, on two shards.

Each change is a transaction that updates one random row, so the connector can rarely combine two changes in an append.
Live readers follow a sample of the tenants. Latency is timed from the UPDATE, so it includes the commit.

- The paced load is sustained if the p99 latency in its last third is under a second, which shows that lag is bounded.
- The backlog builds up while the connector is paused, so its rate excludes the start of a process.
- A restart is timed from SIGKILL, after which a new process starts at once. It has caught up when readers no longer get
  changes that are more than a second old. The paced load continues for --seconds after the kill.
"""

import argparse
import asyncio
import contextlib
import json
import os
import signal
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks.scenarios.postgres_harness import Connector, Result
from durable_streams_client import Client
from durable_streams_client.testing.postgres import running_postgres
from tests.support.cluster_process import running_cluster
from tests.support.postgres import Database
from tests.support.server_process import cpu_s, wait_until

MIN_CHANGES_PER_S = 5_000
MAX_MEMORY_MB = 500
MAX_LAG_S = 1.0
SHARDS = 2
ROWS_PER_TENANT = 10
READERS = 100
TICK_S = 0.01
"""The paced load commits its transactions in groups at this interval."""
CONFIG = """
stream = "app/db"
takeover-timeout = "5m"  # The connector keeps its session while it is paused.

[[tables]]
name = "public.orders"
stream = "org/{org_id}/db"
"""
TABLE = """
CREATE TABLE orders (
    id bigint PRIMARY KEY,
    org_id integer NOT NULL,
    total numeric(12, 2) NOT NULL DEFAULT random() * 1000,
    is_paid boolean NOT NULL DEFAULT false,
    updated_at_s float8 NOT NULL DEFAULT date_part('epoch', clock_timestamp()),
    note text NOT NULL DEFAULT md5(random()::text)
) WITH (fillfactor = 70)
"""


class Delivery(NamedTuple):
    """The Unix times at which PostgreSQL updated a row and at which a reader received the change."""

    updated_at_s: float
    received_at_s: float

    @property
    def latency_s(self) -> float:
        return self.received_at_s - self.updated_at_s


class TenantTestbed:
    """A table with the same number of rows for each tenant, its connector, and the deliveries to the live readers."""

    def __init__(self, database: Database, connector: Connector, server_pids: Sequence[int], tenants: int) -> None:
        self._database = database
        self._connector = connector
        self._server_pids = server_pids
        self._tenants = tenants
        self._rows = tenants * ROWS_PER_TENANT
        self._deliveries: list[Delivery] = []
        self._peak_mb = 0.0
        database.execute(TABLE)
        database.execute(f"INSERT INTO orders SELECT id, id % {tenants} FROM generate_series(0, {self._rows - 1}) id")

    def measure_first_sync(self) -> Iterator[Result]:
        started_s = time.perf_counter()
        self._connector.wait_for_metric("snapshots_total", 1)
        yield Result(
            f"First sync of {self._rows:,} rows to {self._tenants:,} streams, s", time.perf_counter() - started_s
        )

    @contextlib.contextmanager
    def running_readers(self, targets: str) -> Iterator[None]:
        """Follow a sample of the tenants in a background thread."""
        is_done = threading.Event()

        async def follow(client: Client, tenant: int) -> None:
            async for page in client.stream(f"org/{tenant}/db").consume():
                now_s = time.time()
                events = (event for event in json.loads(page.data) if event["type"] == "orders")
                self._deliveries += [Delivery(event["value"]["updated_at_s"], now_s) for event in events]

        async def follow_all() -> None:
            async with Client(targets) as client, asyncio.TaskGroup() as group:
                tasks = [group.create_task(follow(client, tenant)) for tenant in range(READERS)]
                await asyncio.to_thread(is_done.wait)
                for task in tasks:
                    task.cancel()

        with ThreadPoolExecutor(1) as pool:
            readers = pool.submit(asyncio.run, follow_all())
            try:
                wait_until(lambda: len(self._deliveries) == READERS * ROWS_PER_TENANT, "the readers lack rows")
                yield
            finally:
                is_done.set()
                readers.result()

    def measure_light_load(self) -> Iterator[Result]:
        started_s = time.time()
        self._update(500, rate=100, is_sampled=True)
        self._connector.wait_for_confirmation()
        for percentile in (50, 99):
            yield Result(f"100 changes/s: commit to reader, p{percentile}, ms", self._latency_ms(percentile, started_s))

    def measure_paced_load(self, rate: int, seconds: float) -> Iterator[Result]:
        changes = round(rate * seconds)
        connector = self._connector
        name = f"{rate:,} changes/s"
        total = connector.read_metric("changes_total") + changes
        groups = {"connector": [connector.process.pid], "cluster": self._server_pids}
        cpu_before_s = {group: sum(map(cpu_s, pids)) for group, pids in groups.items()}
        started_s = time.time()
        self._update(changes, rate)
        elapsed_s = time.time() - started_s
        connector.wait_for_metric("changes_total", total)
        # The rate is lower than requested if PostgreSQL itself falls behind.
        yield Result.at_least(f"{name}: committed changes/s", changes / elapsed_s, 0.99 * MIN_CHANGES_PER_S)
        for percentile in (50, 99):
            yield Result(f"{name}: commit to reader, p{percentile}, ms", self._latency_ms(percentile, started_s))
        yield Result(
            f"{name}: p99 in the middle third, ms", self._latency_ms(99, started_s + elapsed_s / 3, elapsed_s / 3)
        )
        last_third_ms = self._latency_ms(99, started_s + elapsed_s * 2 / 3)
        yield Result.below(f"{name}: p99 in the last third, ms", last_third_ms, MAX_LAG_S * 1000)
        for group, pids in groups.items():
            used_s = sum(map(cpu_s, pids)) - cpu_before_s[group]
            yield Result(f"{name}: CPU time of the {group} per change, µs", used_s / changes * 1e6)

    def measure_backlog(self, changes: int) -> Iterator[Result]:
        connector = self._connector
        total = connector.read_metric("changes_total") + changes
        os.kill(connector.process.pid, signal.SIGSTOP)
        self._update(changes, rate=10**6)
        os.kill(connector.process.pid, signal.SIGCONT)
        started_s = time.perf_counter()
        connector.wait_for_metric("changes_total", total)
        rate = changes / (time.perf_counter() - started_s)
        yield Result.at_least(f"Backlog of {changes:,} changes, changes/s", rate, MIN_CHANGES_PER_S)

    def measure_restart(self, rate: int, seconds: float, *, is_sampled: bool = False) -> Iterator[Result]:
        connector = self._connector
        connector.wait_for_confirmation()
        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(self._update, round(rate * (2 + seconds)), rate, is_sampled=is_sampled)
            time.sleep(2)  # The kill leaves appends in flight, and changes that the slot sends again.
            self._peak_mb = max(self._peak_mb, connector.read_peak_memory_mb())
            killed_at_s = time.time()
            connector.process.kill()
            connector.start()
            load.result()
        connector.wait_for_confirmation()
        new = [each for each in self._deliveries if each.updated_at_s > killed_at_s]
        first_s = new[0].received_at_s
        caught_up_s = max((each.received_at_s for each in new if each.latency_s > MAX_LAG_S), default=first_s)
        yield Result(f"Restart at {rate:,} changes/s: first new change, s", first_s - killed_at_s)
        yield Result(f"Restart at {rate:,} changes/s: caught up, s", caught_up_s - killed_at_s)

    def measure_memory(self) -> Iterator[Result]:
        peak_mb = max(self._peak_mb, self._connector.read_peak_memory_mb())
        yield Result.below("Peak memory of the connector, MB", peak_mb, MAX_MEMORY_MB)

    def _update(self, changes: int, rate: int, *, is_sampled: bool = False) -> None:
        """Update random rows at ``rate`` per second. With ``is_sampled``, choose only tenants that have a reader."""
        tenant = f"floor(random() * {READERS if is_sampled else self._tenants})"
        self._database.execute(f"""
            DO $$ DECLARE
                started timestamptz := clock_timestamp();
                target bigint;
            BEGIN
                FOR n IN 1..{changes} LOOP
                    target := {tenant} + {self._tenants} * floor(random() * {ROWS_PER_TENANT});
                    UPDATE orders SET total = DEFAULT, updated_at_s = DEFAULT WHERE id = target;
                    IF n % {max(1, round(rate * TICK_S))} = 0 OR n = {changes} THEN  -- This commit flushes the group.
                        COMMIT;
                        PERFORM pg_sleep_until(started + n * interval '1 second' / {rate});
                    ELSE
                        SET LOCAL synchronous_commit = off;
                        COMMIT;
                    END IF;
                END LOOP;
            END $$
        """)

    def _latency_ms(self, percentile: int, start_s: float, duration_s: float = float("inf")) -> float:
        """Return a percentile of the latencies of the changes that were made in a period."""
        latencies_s = [each.latency_s for each in self._deliveries if 0 <= each.updated_at_s - start_s < duration_s]
        return statistics.quantiles(latencies_s, n=100, method="inclusive")[percentile - 1] * 1000


def run(options: argparse.Namespace, folder: Path) -> Iterator[Result]:
    """Run the scenario, and yield each result as soon as it is known."""
    with running_postgres() as postgres, running_cluster(options.nodes, shards=SHARDS) as cluster:
        database = Database(postgres)
        targets = ",".join(cluster.targets)
        connector = Connector(database, targets, folder, CONFIG)
        testbed = TenantTestbed(database, connector, list(cluster.pids.values()), options.tenants)
        connector.start()
        try:
            yield from testbed.measure_first_sync()
            with testbed.running_readers(targets):
                yield from testbed.measure_light_load()
                yield from testbed.measure_paced_load(options.rate, options.seconds)
                yield from testbed.measure_backlog(options.backlog)
                yield from testbed.measure_restart(100, 3, is_sampled=True)
                yield from testbed.measure_restart(options.rate, options.seconds)
                yield from testbed.measure_memory()
        finally:
            connector.process.kill()
