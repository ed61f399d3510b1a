"""``durable-streams bench``: a quick throughput and latency test on temporary streams, and its report."""

import argparse
import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from durable_streams_client import errors
from durable_streams_client._internal.urls import redact_url
from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.output import ProgressBar, format_table_lines, printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.records import MAX_RECORD_BYTES
from durable_streams_client.client import Client
from durable_streams_client.streams.consumer import Consumer
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START

PHASES: Mapping[str, str] = {
    "produce": "throughput of one Producer, until all records are acknowledged",
    "append": "latency of plain appends, with --concurrency of them in flight",
    "deliver": "latency from an append to its delivery to a live reader, one append at a time",
    "read": "throughput of rereading what produce wrote (written first if produce is not selected)",
}
"""The phases, in the order in which they run."""
MAX_PHASE_MIB = 256
"""The maximum amount of data that one phase appends, in MiB, unless a single record is larger."""
MAX_CONCURRENCY = 10_000
STREAM_TTL_S = 3600
"""The idle TTL of the benchmark's streams. It cleans up any stream that could not be deleted."""
DELETE_TIMEOUT_S = 10.0
PROGRESS_INTERVAL_S = 0.2

_HEADER = ("PHASE", "RECORDS", "SECONDS", "RECORDS/S", "MB/S", "P50 MS", "P99 MS", "MAX MS")
_DESCRIPTION = f"""\
Run a quick benchmark. IT WRITES TO THE CLUSTER as fast as the cluster allows: each phase appends for --seconds, up to
--count records or {MAX_PHASE_MIB} MiB. It uses its own streams, PATH/bench-RANDOM/PHASE, and deletes them at the end,
even after an interrupt or a failure. A stream that cannot be deleted is reported, and expires an hour after its last
use.
"""
_PHASES = "\n".join(f"  {name:<8} {summary}" for name, summary in PHASES.items())
_EPILOG = f"""\
phases, in this order:
{_PHASES}

The benchmark is one single-threaded client, so several clients together may achieve more. It competes for CPU with
nodes on the same machine. Over HTTP, a client sends its appends to a stream one at a time regardless of --concurrency,
so the latencies include queueing.

examples:
  durable-streams bench
  durable-streams bench --phase append --concurrency 1 --size 1000
  durable-streams bench tests/here --seconds 30 --target a:4438,b:4438,c:4438 -o json"""


def register(root: CommandParser) -> None:
    """Add the ``bench`` command."""
    root.add_command("bench", "measure a deployment's throughput and latency", _configure)


def _configure(parser: CommandParser) -> None:
    parser.add_argument("path", metavar="PATH", nargs="?", default="", help="prefix of the streams (default: none)")
    parser.add_argument(
        "--phase", metavar="PHASE", choices=tuple(PHASES), action="append", help="run only this phase; repeatable"
    )
    parser.add_argument(
        "--seconds", metavar="N", type=argtypes.positive_int, default=5, help="time per phase (default 5)"
    )
    parser.add_argument(
        "--count",
        metavar="N",
        type=argtypes.positive_int,
        default=10_000_000,
        help="records per phase (default 10000000)",
    )
    parser.add_argument(
        "--size",
        metavar="BYTES",
        type=argtypes.bounded_int(MAX_RECORD_BYTES),
        default=100,
        help="record size (default 100)",
    )
    parser.add_argument(
        "--concurrency",
        metavar="N",
        type=argtypes.bounded_int(MAX_CONCURRENCY),
        default=32,
        help="plain appends in flight (default 32)",
    )
    common.define_client_command(parser, _bench, _DESCRIPTION, _EPILOG)
    common.add_output_option(parser)


# --- Report


@dataclass(frozen=True, slots=True)
class PhaseResult:
    """The measurements of one benchmark phase."""

    phase: str
    records: int
    size: int
    """The size of each record, in bytes."""
    seconds: float
    """The time from the start of the first operation to the end of the last."""
    latencies_s: Sequence[float] = ()
    """The latency of each record, in seconds. Empty if the phase does not measure latency."""

    @property
    def records_per_s(self) -> float:
        """The throughput in records per second, or 0 if the elapsed time is below the clock's resolution."""
        return self.records / self.seconds if self.seconds else 0.0

    @property
    def megabytes_per_s(self) -> float:
        """The throughput in megabytes (10^6 bytes) per second."""
        return self.records_per_s * self.size / 1e6

    @property
    def latency_summary_ms(self) -> tuple[float, float, float] | None:
        """The p50, p99 and maximum latency in milliseconds, or None if the phase does not measure latency."""
        if not self.latencies_s:
            return None
        ordered = sorted(self.latencies_s)
        return percentile(ordered, 50) * 1e3, percentile(ordered, 99) * 1e3, ordered[-1] * 1e3


def percentile(ordered: Sequence[float], percent: int) -> float:
    """Return the nearest-rank percentile. The result is always one of the values, never an interpolation.

    Args:
        ordered: At least one value, in ascending order.
        percent: From 1 to 100. It is an integer so that floating-point error cannot shift the rank.
    """
    return ordered[-(-percent * len(ordered) // 100) - 1]


def format_table(results: Sequence[PhaseResult]) -> str:
    """Format the results as a table with one row per phase."""
    return "".join(f"{line}\n" for line in format_table_lines([_HEADER, *map(_table_row, results)]))


def format_json(parameters: Mapping[str, object], results: Sequence[PhaseResult]) -> str:
    """Format the benchmark's parameters and results as one line of JSON."""
    return json.dumps({**parameters, "phases": [*map(_json_fields, results)]}, ensure_ascii=False) + "\n"


def _table_row(result: PhaseResult) -> Sequence[str]:
    rates = f"{result.seconds:.2f}", f"{result.records_per_s:,.0f}", f"{result.megabytes_per_s:.2f}"
    latencies = [f"{latency:.2f}" for latency in result.latency_summary_ms or ()] or ["-"] * 3
    return result.phase, f"{result.records:,}", *rates, *latencies


def _json_fields(result: PhaseResult) -> dict[str, object]:
    latencies = result.latency_summary_ms
    return {
        "phase": result.phase,
        "records": result.records,
        "seconds": round(result.seconds, 6),
        "recordsPerSecond": round(result.records_per_s, 3),
        "megabytesPerSecond": round(result.megabytes_per_s, 6),
        "latencyMs": latencies
        and dict(zip(("p50", "p99", "max"), (round(latency, 3) for latency in latencies), strict=True)),
    }


# --- Measurement


async def _bench(client: Client, options: argparse.Namespace) -> int:
    streams = _BenchStreams(client, options.path)
    try:
        phases = [phase for phase in PHASES if phase in (options.phase or PHASES)]
        results = [await _Phase(options, phase).measure(streams) for phase in phases]
    finally:
        deleted = await streams.delete_all()
    if options.output == "json":
        targets = [redact_url(target) for target in options.target]
        parameters = {"target": targets, "sizeBytes": options.size, "concurrency": options.concurrency}
        sys.stdout.write(format_json(parameters, results))
    else:
        sys.stdout.write(format_table(results))
    return common.EXIT_OK if deleted else common.EXIT_FAILED


class _BenchStreams:
    """The temporary streams of one run. They share a random prefix, so cleanup cannot delete other streams."""

    def __init__(self, client: Client, path: str) -> None:
        self._client = client
        self._prefix = f"{path.rstrip('/')}/bench-{uuid4().hex[:12]}".lstrip("/")
        self._streams: dict[str, Stream] = {}

    async def get_or_create(self, name: str) -> tuple[Stream, bool]:
        """Return the named stream, creating it if necessary, and whether this call created it."""
        if name in self._streams:
            return self._streams[name], False
        # Record the stream first, because an interrupted create may still take effect.
        stream = self._streams[name] = self._client.stream(
            f"{self._prefix}/{name}", content_type="application/octet-stream"
        )
        try:
            await stream.create(ttl_s=STREAM_TTL_S)
        except errors.DurableStreamError as error:
            if not error.maybe_applied:
                del self._streams[name]
            raise
        return stream, True

    async def delete_all(self) -> bool:
        """Delete all streams and return whether that succeeded. Print a warning for each failure."""
        return all(await asyncio.gather(*map(self._delete, self._streams.values())))

    async def _delete(self, stream: Stream) -> bool:
        try:
            await stream.delete(timeout_s=DELETE_TIMEOUT_S)
        except errors.StreamNotFoundError:
            pass  # The create did not take effect.
        except errors.DurableStreamError as error:
            warning = f"cannot delete {stream.path}, which will expire an hour after its last use: {error}"
            sys.stderr.write(f"durable-streams: warning: {printable(warning)}\n")
            return False
        return True


class _Phase:
    """One benchmark phase. It runs until it reaches the time limit or the record limit."""

    def __init__(self, options: argparse.Namespace, phase: str) -> None:
        self._options = options
        self._phase = phase
        self._now = asyncio.get_running_loop().time
        self._record = os.urandom(options.size)
        self._started_s = 0.0
        self._records = 0
        self._max_records = 1
        self._latencies_s: list[float] = []

    async def measure(self, streams: _BenchStreams) -> PhaseResult:
        """Run the phase and return its measurements. Raises DurableStreamError."""
        # The read phase reads the stream that the produce phase wrote.
        stream, is_new = await streams.get_or_create("produce" if self._phase == "read" else self._phase)
        runners = {"produce": self._produce, "append": self._append, "deliver": self._deliver, "read": self._read}
        write_limit = min(self._options.count, max(1, MAX_PHASE_MIB * 2**20 // self._options.size))
        with self._progress_bar():
            if self._phase == "read" and is_new:
                self._reset(write_limit)
                await self._produce(stream)
            # Reads use no disk space, so MAX_PHASE_MIB does not apply to them.
            self._reset(self._options.count if self._phase == "read" else write_limit)
            await runners[self._phase](stream)
            seconds = self._now() - self._started_s
        return PhaseResult(self._phase, self._records, self._options.size, seconds, self._latencies_s)

    def _reset(self, max_records: int) -> None:
        self._started_s = self._now()
        self._records = 0
        self._max_records = max_records

    # --- Phases

    async def _produce(self, stream: Stream) -> None:
        config = ProducerConfig(delivery_timeout_s=self._options.timeout)
        async with stream.producer(config=config) as producer:
            while self._claim_record():
                await producer.append(self._record)

    async def _append(self, stream: Stream) -> None:
        async def append_loop() -> None:
            while self._claim_record():
                started_s = self._now()
                await stream.append(self._record)
                self._latencies_s.append(self._now() - started_s)

        await _run_concurrently(*(append_loop() for _ in range(min(self._options.concurrency, self._max_records))))

    async def _deliver(self, stream: Stream) -> None:
        async with stream.consume(retry_timeout_s=self._options.timeout) as consumer:
            await self._measure_delivery_s(stream, consumer)  # Warm-up, not measured: it sets up the connections.
            self._reset(self._max_records)
            while self._claim_record():
                self._latencies_s.append(await self._measure_delivery_s(stream, consumer))

    async def _measure_delivery_s(self, stream: Stream, consumer: Consumer) -> float:
        async def receive() -> float:
            remaining_bytes = self._options.size
            async for page in consumer:
                remaining_bytes -= sum(map(len, page.bodies))
                if remaining_bytes <= 0:
                    return self._now()
            raise errors.StreamClosedError("the benchmark stream was closed by another client")

        async def send() -> float:
            started_s = self._now()
            await stream.append(self._record)
            return started_s

        # Start the consumer first, so that it is already waiting when the record arrives.
        received_s, started_s = await _run_concurrently(receive(), send())
        return received_s - started_s

    async def _read(self, stream: Stream) -> None:
        offset = START
        bytes_read = 0
        while self._has_budget():
            page = await stream.read(offset)
            bytes_read += sum(map(len, page.bodies))
            self._records = bytes_read // self._options.size
            offset = START if page.up_to_date else page.next_offset

    # --- Progress

    def _has_budget(self) -> bool:
        has_time_left = self._now() - self._started_s < float(self._options.seconds)
        return has_time_left and self._records < self._max_records

    def _claim_record(self) -> bool:
        """Count one more record and return True, or return False if the phase is over."""
        has_budget = self._has_budget()
        self._records += has_budget
        return has_budget

    @contextlib.contextmanager
    def _progress_bar(self) -> Iterator[None]:
        """Show a progress bar. A separate task updates it, to keep that work out of the measured loops."""
        is_visible = sys.stderr.isatty()
        with ProgressBar(is_visible) as progress:
            updater = asyncio.create_task(self._update_progress(progress)) if is_visible else None
            try:
                yield
                progress.show(1.0, self._progress_label())
            finally:
                if updater is not None:
                    updater.cancel()

    async def _update_progress(self, progress: ProgressBar) -> None:
        while True:
            elapsed_fraction = (self._now() - self._started_s) / self._options.seconds
            progress.show(max(elapsed_fraction, self._records / self._max_records), self._progress_label())
            await asyncio.sleep(PROGRESS_INTERVAL_S)

    def _progress_label(self) -> str:
        return f"{self._phase}: {self._records:,} records"


async def _run_concurrently[T](*coroutines: Coroutine[Any, Any, T]) -> list[T]:
    """Run the coroutines concurrently. If one fails, cancel the others and raise its exception."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return [task.result() for task in tasks]
