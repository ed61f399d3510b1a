"""The Prometheus metrics and the health checks of a connector."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Literal, NamedTuple

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from durable_streams_client.errors import PostgresSyncError
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.slots import SlotStatus, read_slot_status
from durable_streams_client.postgres.status import MAX_READY_LAG_S, SyncStatus

PREFIX = "durable_streams_postgres_"
_SLOT_POLL_INTERVAL_S = 15.0
_REQUEST_TIMEOUT_S = 5.0
_MAX_REQUEST_BYTES = 16 * 1024

log = logging.getLogger(__name__)


class MetricDefinition(NamedTuple):
    """One metric. ``read`` returns None if the value is unknown."""

    name: str
    type: Literal["counter", "gauge"]
    help: str
    read: Callable[[SyncStatus, SlotStatus | None], float | None]


METRICS = (
    MetricDefinition(
        "active",
        "gauge",
        "1 while this connector takes a snapshot or follows changes; 0 for a standby and while it reconnects.",
        lambda status, _: status.phase in ("snapshot", "streaming"),
    ),
    MetricDefinition("changes_total", "counter", "Acknowledged row changes.", lambda status, _: status.changes),
    MetricDefinition(
        "lag_bytes",
        "gauge",
        "WAL after the position that the slot has confirmed.",
        lambda _, slot: slot.lag_bytes if slot else None,
    ),
    MetricDefinition(
        "lag_seconds",
        "gauge",
        "Age of the oldest committed transaction that the streams may lack. It also grows while reconnecting.",
        lambda status, _: status.lag_s,
    ),
    MetricDefinition(
        "problems",
        "gauge",
        "Tables and streams that are not being synced. The log names them.",
        lambda status, _: len(status.problems),
    ),
    MetricDefinition(
        "reconnects_total",
        "counter",
        "Failures that made the connector reconnect.",
        lambda status, _: status.reconnects,
    ),
    MetricDefinition(
        "retained_wal_bytes",
        "gauge",
        "WAL that the slot keeps on the disk of the PostgreSQL server.",
        lambda _, slot: slot.retained_wal_bytes if slot else None,
    ),
    MetricDefinition(
        "skipped_rows_total",
        "counter",
        "Rows left out because they are too large, are not valid text, or have an invalid route.",
        lambda status, _: status.skipped_rows,
    ),
    MetricDefinition(
        "snapshot_rows", "gauge", "Rows read by the current or last snapshot.", lambda status, _: status.snapshot_rows
    ),
    MetricDefinition("snapshots_total", "counter", "Completed table snapshots.", lambda status, _: status.snapshots),
    MetricDefinition(
        "transactions_total", "counter", "Acknowledged transactions.", lambda status, _: status.transactions
    ),
)


class SyncCollector(Collector):
    """A ``prometheus_client`` collector for one connector. Every series has the label ``slot``."""

    def __init__(self, config: SyncConfig, status: SyncStatus) -> None:
        self._config = config
        self._status = status
        self._slot: SlotStatus | None = None

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics whose values are known."""
        for metric in METRICS:
            if (value := metric.read(self._status, self._slot)) is not None:
                kind = CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily
                family = kind(PREFIX + metric.name, metric.help, labels=["slot"])
                family.add_metric([self._config.slot_name], value)
                yield family

    async def poll_slot(self) -> None:
        """Refresh the slot's metrics until cancelled. A separate connection keeps them current if the sync stalls."""
        is_failing = False
        while True:
            try:
                self._slot = await read_slot_status(self._config.dsn, self._config.slot_name)
                is_failing = False
            except PostgresSyncError as error:
                self._slot = None
                if not is_failing:
                    log.warning("cannot read the slot's metrics; retrying", extra={"fields": {"error": str(error)}})
                is_failing = True
            await asyncio.sleep(_SLOT_POLL_INTERVAL_S)


def _describe(status: SyncStatus) -> Iterator[str]:
    """Yield the lines of ``/readyz``. They omit the problems' text, because a stream's path can name a tenant."""
    yield status.phase
    if status.lag_s > MAX_READY_LAG_S:
        yield f"the lag is {status.lag_s:.0f} seconds"
    if status.problems:
        yield f'problems: {len(status.problems)}; search the log for "sync problem"'


async def start_ops_server(host: str, port: int, collector: SyncCollector, status: SyncStatus) -> asyncio.Server:
    """Serve ``/metrics``, ``/livez`` and ``/readyz`` on this event loop. Raises OSError if the address is unusable."""

    def respond(path: bytes) -> tuple[HTTPStatus, bytes]:
        match path:
            case b"/metrics":
                return HTTPStatus.OK, generate_latest(collector)
            case b"/livez":
                return HTTPStatus.OK, b"ok\n"
            case b"/readyz":
                code = HTTPStatus.OK if status.is_ready else HTTPStatus.SERVICE_UNAVAILABLE
                return code, "".join(f"{line}\n" for line in _describe(status)).encode()
            case _:
                return HTTPStatus.NOT_FOUND, b"not found; try /metrics, /livez or /readyz\n"

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                method, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b" ")
            code, body = respond(rest.partition(b" ")[0].partition(b"?")[0])
            head = (
                f"HTTP/1.1 {code.value} {code.phrase}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
                f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            )
            writer.write(head.encode() + (b"" if method == b"HEAD" else body))

    return await asyncio.start_server(handle, host, port, limit=_MAX_REQUEST_BYTES)
