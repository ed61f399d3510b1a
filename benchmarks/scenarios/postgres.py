"""Measure Postgres Sync: snapshot rate, change throughput, commit-to-reader latency and memory.

PostgreSQL, one node and the connector run on this machine with default settings, including fsync. A measurement ends
when a live gRPC reader has received the last row. The result is a table. The exit code is 1 if a goal is missed.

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
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

from durable_streams_client.sync import Client, Stream
from durable_streams_client.testing.postgres import running_postgres
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, clean_environment, peak_resident_mb, running_server, wait_until

MIN_SNAPSHOT_ROWS_PER_S, MIN_CHANGES_PER_S, MAX_MEDIAN_MS, MAX_MEMORY_MB = 50_000, 20_000, 20, 300
SLOT = "benchmark"
"""The name of the connector's slot and publication."""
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


class Result(NamedTuple):
    name: str
    value: float
    goal: str = ""
    is_met: bool = True


class Testbed:
    """A table with consecutive IDs, a connector that is started for each measurement, and a reader of its stream."""

    def __init__(self, database: Database, stream: Stream, target: str) -> None:
        self._database, self._stream, self._target = database, stream, target
        self._last_id = 0
        database.execute(TABLE)
        stream.create()
        self._reader = stream.consume()

    def measure_snapshot(self, rows: int) -> Iterator[Result]:
        self._insert(rows, rows)
        with self._running_connector():
            self._wait_for_slot("true")
            rate = rows / self._time_delivery_s()
            self._insert(1, 1)  # A snapshot that is interrupted before its end marker would be repeated.
            self._time_delivery_s()
        yield Result("Snapshot, rows/s", rate, f">= {MIN_SNAPSHOT_ROWS_PER_S:,}", rate >= MIN_SNAPSHOT_ROWS_PER_S)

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
            self._wait_for_slot("active")
            rate = changes / self._time_delivery_s()
        self._database.execute("SELECT pg_drop_replication_slot('baseline')")
        name = f"Changes/s, {per_transaction} per transaction"
        yield Result(name, rate, f">= {MIN_CHANGES_PER_S:,}", rate >= MIN_CHANGES_PER_S)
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
        yield Result(
            "Commit to reader, p50, ms", percentiles[49], f"< {MAX_MEDIAN_MS}", percentiles[49] < MAX_MEDIAN_MS
        )
        yield Result("Commit to reader, p99, ms", percentiles[98])

    def measure_memory(self, rows: int) -> Iterator[Result]:
        with self._running_connector() as pid:
            self._wait_for_slot("active")
            self._insert(rows, rows)
            rate = rows / self._time_delivery_s()
            peak_mb = peak_resident_mb(pid) * 2**20 / 1e6
        name = f"Transaction of {rows:,} rows"
        yield Result(f"{name}, peak memory, MB", peak_mb, f"< {MAX_MEMORY_MB}", peak_mb < MAX_MEMORY_MB)
        yield Result(f"{name}, changes/s", rate)

    def _insert(self, rows: int, per_transaction: int) -> None:
        first, self._last_id = self._last_id + 1, self._last_id + rows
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
        started, key = time.perf_counter(), b'"key":"%d"' % self._last_id
        for page in self._reader:
            if any(key in body for body in page.bodies):
                return time.perf_counter() - started
        raise RuntimeError("the connector has failed; see its log above")

    def _wait_for_slot(self, condition: str) -> None:
        query = f"SELECT FROM pg_replication_slots WHERE slot_name = '{SLOT}' AND {condition}"
        with self._database.connect() as connection:
            wait_until(lambda: connection.execute(query).rowcount > 0, f"the slot does not satisfy: {condition}")

    @contextlib.contextmanager
    def _running_connector(self) -> Iterator[int]:
        """Run a connector and yield its process ID. At the end, wait until it has confirmed everything."""
        command = [sys.executable, "-m", "durable_streams_client.cli", "postgres", "sync", "--table=public.orders"]
        command += [
            f"--dsn={self._database.dsn}",
            f"--slot={SLOT}",
            f"--stream={self._stream.path}",
            f"--target={self._target}",
        ]
        with subprocess.Popen(command, env=clean_environment()) as process:
            # If the connector fails, closing the stream ends the wait for its next row.
            threading.Thread(target=lambda: process.wait() and self._stream.close(), daemon=True).start()
            try:
                yield process.pid
                # Otherwise, the next measurement would include decoding this one's WAL again.
                self._database.execute("CHECKPOINT")
                self._wait_for_slot(f"confirmed_flush_lsn >= '{self._database.value('SELECT pg_current_wal_lsn()')}'")
            finally:
                process.terminate()
        self._wait_for_slot("NOT active")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scenarios.postgres",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--snapshot-rows", type=int, default=500_000, help="size of the table (default %(default)s)")
    parser.add_argument("--changes", type=int, default=200_000, help="size of each backlog (default %(default)s)")
    parser.add_argument("--commits", type=int, default=500, help="number of latency samples (default %(default)s)")
    parser.add_argument(
        "--transaction-rows", type=int, default=1_000_000, help="size of the large transaction (default %(default)s)"
    )
    options = parser.parse_args()
    with running_postgres() as postgres, running_server() as node:
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        with Client(target) as client:
            testbed = Testbed(Database(postgres), client.stream("orders", content_type="application/json"), target)
            results = [
                *testbed.measure_snapshot(options.snapshot_rows),
                *testbed.measure_throughput(options.changes, 1),
                *testbed.measure_throughput(options.changes, 100),
                *testbed.measure_latency(options.commits),
                *testbed.measure_memory(options.transaction_rows),
            ]
    print("| Measurement | Result | Goal |\n|---|---:|---|")
    for name, value, goal, is_met in results:
        print(f"| {name} | {value:,.{1 if value < 1000 else 0}f} | {goal}{'' if is_met else ' (missed)'} |")
    return int(not all(result.is_met for result in results))


if __name__ == "__main__":
    sys.exit(main())
