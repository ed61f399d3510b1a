"""``durable-streams postgres sync``: the connector as a process. ``postgres`` defines the options."""

import argparse
import asyncio
import contextlib
import logging
import sys
from functools import partial

from durable_streams_client._internal.tasks import race
from durable_streams_client.cli import common
from durable_streams_client.cli.output import ProgressBar, printable
from durable_streams_client.client import Client
from durable_streams_client.postgres import PostgresConnector, SyncConfig, SyncStatus
from durable_streams_common.log_format import JsonFormatter, TextFormatter
from durable_streams_common.output import queued_stdio
from durable_streams_common.signals import termination_signals

_REDRAW_INTERVAL_S = 0.2
_SNAPSHOT_LOG_INTERVAL_S = 5.0
_STREAMING_LOG_INTERVAL_S = 60.0
_STOPPED = "stopped; the replication slot retains WAL until a connector resumes or you run postgres drop"

log = logging.getLogger("durable_streams_client.postgres")


def run(config: SyncConfig, options: argparse.Namespace) -> int:
    """Run a connector until a signal arrives, and return the exit code. Raises PostgresSyncError if it fails."""
    reporter = ProgressReporter(has_terminal=sys.stderr.isatty() and options.log_format == "text")
    reporter.setFormatter(JsonFormatter() if options.log_format == "json" else TextFormatter())
    sdk_log = logging.getLogger("durable_streams_client")
    sdk_log.setLevel(options.log_level.upper())
    sdk_log.addHandler(reporter)
    try:
        with queued_stdio():
            return common.run(partial(_sync, config, reporter), options)
    finally:
        sdk_log.removeHandler(reporter)


class ProgressReporter(logging.Handler):
    """The writer of standard error: log records, and progress as a bar on a terminal or else as log records."""

    def __init__(self, *, has_terminal: bool) -> None:
        super().__init__()
        self._has_terminal = has_terminal
        self._bar = ProgressBar(has_terminal)
        self._last_logged_at_s = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record on its own line. A full disk or a closed pipe must not stop the connector."""
        with contextlib.suppress(OSError):
            self._bar.clear()
            sys.stderr.write(f"{self.format(record)}\n")
            sys.stderr.flush()

    async def follow(self, status: SyncStatus) -> None:
        """Report progress until cancelled."""
        loop = asyncio.get_running_loop()
        self._last_logged_at_s = loop.time()
        try:
            while True:
                self.report(status, loop.time())
                await asyncio.sleep(_REDRAW_INTERVAL_S)
        finally:
            self._bar.clear()

    def report(self, status: SyncStatus, now_s: float) -> None:
        """Redraw the bar, or log the progress if that is due."""
        elapsed_s = now_s - self._last_logged_at_s
        rows = status.snapshot_rows
        estimate = status.snapshot_estimated_rows
        table = status.snapshot_table
        if status.phase != "snapshot":
            self._bar.clear()
        if status.phase == "snapshot" and self._has_terminal:
            if rows < estimate:
                self._bar.show(rows / estimate, f"{rows:,} of ~{estimate:,} rows  {printable(table)}")
            else:
                self._bar.show(None, f"{rows:,} rows  {printable(table)}")
        elif status.phase == "snapshot" and elapsed_s >= _SNAPSHOT_LOG_INTERVAL_S:
            log.info("snapshot progress", extra={"fields": {"table": table, "rows": rows, "estimated_rows": estimate}})
            self._last_logged_at_s = now_s
        elif status.phase == "streaming" and elapsed_s >= _STREAMING_LOG_INTERVAL_S:
            fields = {"changes": status.changes, "lag_bytes": status.lag_bytes, "lag_s": round(status.lag_s, 3)}
            log.info("replication progress", extra={"fields": fields})
            self._last_logged_at_s = now_s


async def _sync(config: SyncConfig, reporter: ProgressReporter, client: Client, options: argparse.Namespace) -> int:
    connector = PostgresConnector(client, config)
    terminated = asyncio.Event()
    for signum in termination_signals():
        asyncio.get_running_loop().add_signal_handler(signum, terminated.set)
    log.info("starting", extra={"fields": {"stream": config.stream, "slot": config.slot_name}})
    jobs = [connector.run(), terminated.wait(), reporter.follow(connector.status)]
    if options.ops:
        jobs.append(_serve_ops(options.ops, config, connector.status))
    try:
        await race(*jobs)
    except asyncio.CancelledError:  # Ctrl-C
        log.info(_STOPPED)
        raise
    log.info(_STOPPED)
    return common.EXIT_OK


async def _serve_ops(address: tuple[str, int], config: SyncConfig, status: SyncStatus) -> None:
    from durable_streams_client.postgres.metrics import SyncCollector, start_ops_server

    collector = SyncCollector(config, status)
    with contextlib.closing(await start_ops_server(*address, collector, status)) as server:
        host, port = server.sockets[0].getsockname()[:2]
        log.info("serving metrics and health checks", extra={"fields": {"host": host, "port": port}})
        await collector.poll_slot()
