"""Measure Postgres Sync: snapshot rate, change throughput, commit-to-reader latency and memory.

PostgreSQL, the cluster and the connector run on this machine with default settings, including fsync. The result is a
table. The exit code is 1 if a goal is missed.

The single scenario: one table is synced to one stream on one node. A measurement ends when a live gRPC reader has
received the last row.

- The snapshot is timed from the creation of the replication slot, which excludes the start of the interpreter.
- For throughput, the connector and pg_recvlogical take turns to drain the same backlog from slots of their own.
  pg_recvlogical discards the undecoded messages, so it shows the limit that PostgreSQL sets.
- Latency is timed from just before a single-row INSERT is sent, so it includes the commit in PostgreSQL.
- Memory is the peak resident size of a new connector that replicates one large transaction.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.scenarios import postgres_tenants
from benchmarks.scenarios.postgres_harness import SLOT, Connector, Result
from durable_streams_client.sync import Client, Stream
from durable_streams_client.testing.postgres import running_postgres
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, running_server, wait_until

MIN_SNAPSHOT_ROWS_PER_S = 50_000
MIN_CHANGES_PER_S = 20_000
MAX_MEDIAN_MS = 20
MAX_MEMORY_MB = 300
CONFIG = """
stream = "orders"

[[tables]]
name = "public.orders"
"""
TABLE = """
CREATE TABLE orders (
    id bigint PRIMARY KEY,
    customer integer NOT NULL DEFAULT random() * 100000,
    total numeric(12, 2) NOT NULL DEFAULT random() * 1000,
    is_paid boolean NOT NULL DEFAULT false,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    note text NOT NULL DEFAULT md5(random()::text)
)
"""


class Testbed:
    """A table with consecutive IDs, a connector that is started for each measurement, and a reader of its stream."""

    def __init__(self, database: Database, stream: Stream, connector: Connector) -> None:
        self._database = database
        self._stream = stream
        self._connector = connector
        self._last_id = 0
        database.execute(TABLE)
        stream.create()
        self._reader = stream.consume()

    def measure_snapshot(self, rows: int) -> Iterator[Result]:
        self._insert(rows, rows)
        with self._running_connector():
            self._connector.wait_for_slot("true")
            rate = rows / self._time_delivery_s()
            self._connector.wait_for_metric("snapshots_total", 1)  # An interrupted snapshot would be repeated.
        yield Result.at_least("Snapshot, rows/s", rate, MIN_SNAPSHOT_ROWS_PER_S)

    def measure_throughput(self, changes: int, per_transaction: int) -> Iterator[Result]:
        self._database.execute("SELECT pg_create_logical_replication_slot('baseline', 'pgoutput')")
        self._insert(changes, per_transaction)
        end_lsn = self._database.value("SELECT pg_current_wal_lsn()::text")
        command = [str(self._database.server.program("pg_recvlogical")), f"--dbname={self._database.dsn}", "--start"]
        command += ["--slot=baseline", f"--endpos={end_lsn}", "--file=-", "--fsync-interval=0"]
        command += ["--option=proto_version=1", f"--option=publication_names={SLOT}"]
        started = time.perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        baseline = changes / (time.perf_counter() - started)
        with self._running_connector():
            self._connector.wait_for_slot("active")
            rate = changes / self._time_delivery_s()
        self._database.execute("SELECT pg_drop_replication_slot('baseline')")
        name = f"Changes/s, {per_transaction} per transaction"
        yield Result.at_least(name, rate, MIN_CHANGES_PER_S)
        yield Result(f"{name}, pg_recvlogical", baseline)

    def measure_latency(self, commits: int) -> Iterator[Result]:
        latencies_ms = []
        with self._running_connector(), self._database.connect() as connection:
            for _ in range(1 + commits):
                self._last_id += 1
                started = time.perf_counter()
                connection.execute("INSERT INTO orders VALUES (%s)", [self._last_id])
                self._time_delivery_s()
                latencies_ms.append((time.perf_counter() - started) * 1000)
                time.sleep(0.01)
        percentiles = statistics.quantiles(latencies_ms[1:], n=100, method="inclusive")  # The first waits for startup.
        yield Result.below("Commit to reader, p50, ms", percentiles[49], MAX_MEDIAN_MS)
        yield Result("Commit to reader, p99, ms", percentiles[98])

    def measure_memory(self, rows: int) -> Iterator[Result]:
        with self._running_connector():
            self._connector.wait_for_slot("active")
            self._insert(rows, rows)
            rate = rows / self._time_delivery_s()
            peak_mb = self._connector.read_peak_memory_mb()
        name = f"Transaction of {rows:,} rows"
        yield Result.below(f"{name}, peak memory, MB", peak_mb, MAX_MEMORY_MB)
        yield Result(f"{name}, changes/s", rate)

    def _insert(self, rows: int, per_transaction: int) -> None:
        first = self._last_id + 1
        self._last_id = self._last_id + rows
        self._database.execute(f"""
            DO $$ BEGIN
                FOR id IN {first}..{self._last_id} BY {per_transaction} LOOP
                    INSERT INTO orders SELECT generate_series(id, least(id + {per_transaction - 1}, {self._last_id}));
                    IF id + {per_transaction} <= {self._last_id} THEN  -- The last commit flushes all the others.
                        SET LOCAL synchronous_commit = off;
                    END IF;
                    COMMIT;
                END LOOP;
            END $$
        """)

    def _time_delivery_s(self) -> float:
        """Read up to the last inserted row, and return the time that this took."""
        started = time.perf_counter()
        key = b'"key":"%d"' % self._last_id
        for page in self._reader:
            if any(key in body for body in page.bodies):
                return time.perf_counter() - started
        raise RuntimeError(f"the connector has failed:\n{self._connector.process.stderr}")

    @contextlib.contextmanager
    def _running_connector(self) -> Iterator[None]:
        """Run a connector. At the end, wait until it has confirmed everything."""
        self._connector.start()
        process = self._connector.process
        is_done = threading.Event()

        def close_stream_on_failure() -> None:
            """End the wait for the next row if the connector exits."""
            while not is_done.wait(1):
                if not process.running and not is_done.is_set():
                    self._stream.close()
                    return

        threading.Thread(target=close_stream_on_failure, daemon=True).start()
        try:
            yield
            # Otherwise, the next measurement would include decoding this one's WAL again.
            self._database.execute("CHECKPOINT")
            self._connector.wait_for_confirmation()
        finally:
            is_done.set()
            process.terminate()
        active_slots = "SELECT FROM pg_replication_slots WHERE active"
        wait_until(lambda: not self._database.execute(active_slots), "the slot is still in use")


def run_single(options: argparse.Namespace, folder: Path) -> Iterator[Result]:
    """Run the scenario with one stream, and yield each result as soon as it is known."""
    with running_postgres() as postgres, running_server() as node:
        database = Database(postgres)
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        with Client(target) as client:
            stream = client.stream("orders", content_type="application/json")
            testbed = Testbed(database, stream, Connector(database, target, folder, CONFIG))
            yield from testbed.measure_snapshot(options.snapshot_rows)
            yield from testbed.measure_throughput(options.changes, 1)
            yield from testbed.measure_throughput(options.changes, 100)
            yield from testbed.measure_latency(options.commits)
            yield from testbed.measure_memory(options.transaction_rows)


SCENARIOS = {"single": run_single, "tenants": postgres_tenants.run}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scenarios.postgres",
        description=f"{__doc__}\n{postgres_tenants.__doc__}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--scenario", choices=SCENARIOS, default="single", help="(default %(default)s)")
    single = parser.add_argument_group("single scenario")
    single.add_argument("--snapshot-rows", type=int, default=500_000, help="size of the table (default %(default)s)")
    single.add_argument("--changes", type=int, default=200_000, help="size of each backlog (default %(default)s)")
    single.add_argument("--commits", type=int, default=500, help="number of latency samples (default %(default)s)")
    single.add_argument(
        "--transaction-rows", type=int, default=1_000_000, help="size of the large transaction (default %(default)s)"
    )
    tenants = parser.add_argument_group("tenants scenario")
    tenants.add_argument("--tenants", type=int, default=10_000, help="number of streams (default %(default)s)")
    tenants.add_argument("--rate", type=int, default=5_000, help="paced changes per second (default %(default)s)")
    tenants.add_argument("--seconds", type=float, default=30, help="duration of a paced load (default %(default)s)")
    tenants.add_argument("--backlog", type=int, default=100_000, help="size of the backlog (default %(default)s)")
    tenants.add_argument("--nodes", type=int, default=1, help="members of each shard (default %(default)s)")
    options = parser.parse_args()
    if options.tenants < postgres_tenants.READERS:
        parser.error(f"--tenants must be at least {postgres_tenants.READERS}")
    return options


def main() -> int:
    options = parse_options()
    exit_code = 0
    print("| Measurement | Result | Goal |\n|---|---:|---|")
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as folder:
        for name, value, goal, is_met in SCENARIOS[options.scenario](options, Path(folder)):
            verdict = goal if is_met else f"{goal} (missed)"
            print(f"| {name} | {value:,.{1 if value < 1000 else 0}f} | {verdict} |", flush=True)
            exit_code |= not is_met
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
