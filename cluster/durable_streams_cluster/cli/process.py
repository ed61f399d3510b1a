"""Process-level concerns of a server: the event loop, exit codes, the ready line and the open-file limit.

Every long-running server command runs through :func:`serve`.
"""

import asyncio
import contextlib
import ctypes
import gc
import logging
import os
import resource
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial

from durable_streams_client.cli.parser import CommandParser, Handler
from durable_streams_cluster.cli.shutdown import EXIT_GRACE_S, ShutdownWatchdog, exit_now
from durable_streams_cluster.cli.supervisor import send_heartbeats
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, DiskUnresponsive
from durable_streams_cluster.common.limits import MIB, MIN_CONNECTIONS, FilePlan, Limits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.config.server import LogConfig, ServerConfig
from durable_streams_cluster.telemetry import logs
from durable_streams_cluster.telemetry.tracing import exporting_spans
from durable_streams_common.output import queued_stdio

EXIT_OK = 0
EXIT_FAULT = 1
EXIT_USAGE = 2
SWITCH_INTERVAL_S = 0.0005
"""The interpreter's thread switch interval: how long a thread may wait for the GIL while another one computes.

The disk thread waits for the GIL before and after each fsync. With Python's default of 5 ms, that wait was most of the
fsync latency under load. At 0.5 ms, three nodes handled about 5% more appends with 32 and 128 writers (about the same
as the run-to-run variance), and a single node was no slower. At 0.2 ms, throughput dropped.
"""

MMAP_THRESHOLD_BYTES = 2 * MIB
"""The size from which glibc maps each allocation separately, and returns it to the system when it is freed.

By default, glibc raises this threshold to up to 32 MiB. Large appends and pages then fragment the heap of each thread:
a gateway with a budget of 256 MiB peaked at 410 MiB, and at 247 MiB with this value.
"""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
"""Parameters of mallopt(3)."""

_LINUX_OPEN_MAX = 1_048_576
"""The default of ``fs.nr_open``. It replaces a hard limit that is unlimited."""
_MACOS_OPEN_MAX = 10_240
"""macOS may refuse a higher open-file limit, even if the hard limit is unlimited. Its default is only 256."""

_log = logging.getLogger(__name__)

type ServerMain[ConfigT: ServerConfig] = Callable[[ConfigT, asyncio.Event, Callable[[str], None]], Awaitable[None]]
"""A server's main coroutine. It serves with the configuration until the event is set, then drains.

It calls the callback once, with the ready line.
"""


def reports_config_errors(handler: Handler) -> Handler:
    """Decorate a command handler so that a ConfigError prints one line and gives exit code 2."""

    def run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
        try:
            return handler(parser, argv, environ)
        except ConfigError as error:
            return report(str(error), EXIT_USAGE)

    return run


def serve[ConfigT: ServerConfig](
    config: ConfigT,
    main: ServerMain[ConfigT],
    *,
    has_store: bool,
    relays_grpc: bool = False,
    service_name: str = "",
    log_fields: Mapping[str, object] | None = None,
    is_worker: bool = False,
) -> int:
    """Run ``main`` on a new event loop until SIGTERM, SIGINT or SIGHUP, and return the exit code.

    Args:
        config: The configuration. ``main`` gets a lower connection limit if the open-file limit requires it.
        main: The server to run.
        has_store: Whether the server has an on-disk store, which needs file descriptors.
        relays_grpc: Whether the server has a gRPC listener with authentication, which needs further descriptors.
        service_name: The service name in traces. Empty disables tracing, whatever the configuration says.
        log_fields: Fields for every log line, which distinguish processes that share a log.
        is_worker: Whether a ``WorkerPool`` supervises this process and expects its heartbeats.
    """
    with queued_stdio(_log_stdout_error):
        logs.configure(config.log.format, config.log.level, fields=log_fields)
        for warning in config.warnings:
            _log.warning("configuration warning", extra={"fields": {"detail": warning}})
        _configure_malloc()
        loop_factory = _loop_factory()
        with ShutdownWatchdog(config.limits.drain_timeout_s + EXIT_GRACE_S) as watchdog:
            try:
                limits = _fit_open_files(config.limits, has_store=has_store, relays_grpc=relays_grpc)
                spans = exporting_spans(service_name if config.traces else "")
                with spans, asyncio.Runner(loop_factory=loop_factory) as runner:
                    runner.run(_run(replace(config, limits=limits), main, watchdog, is_worker))
            except (ConfigError, DataDirLocked) as error:
                return _report_fatal(config.log, error, EXIT_USAGE)
            except DiskUnresponsive as error:
                _report_fatal(config.log, error, EXIT_FAULT)
                exit_now()
            except Exception as error:  # the last chance to turn an exception into an exit code
                return _report_fatal(config.log, error, EXIT_FAULT)
    return EXIT_OK


def _log_stdout_error(error: Exception) -> None:
    _log.warning("cannot write to standard output", extra={"fields": {"error": str(error)}})


def _configure_malloc() -> None:
    """Apply ``MMAP_THRESHOLD_BYTES``. Do nothing unless the C library has ``mallopt``."""
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD_BYTES)  # The ratio that glibc keeps by default.


async def _run[ConfigT: ServerConfig](
    config: ConfigT, main: ServerMain[ConfigT], watchdog: ShutdownWatchdog, is_worker: bool
) -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    stopping = asyncio.Event()
    watchdog.subscribe(partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set))

    def on_ready(line: str) -> None:
        _tune_gc()
        sys.stdout.write(line + "\n")
        if is_worker:
            send_heartbeats()

    try:
        await main(config, stopping, on_ready)
    finally:
        watchdog.start_deadline()  # Closing the loop waits for its tasks and threads, also after a fatal error.


def _tune_gc() -> None:
    """Make garbage collections rare, and exempt the objects created during startup from them.

    A full collection pauses all requests. Opening 1,500 connections caused five such pauses of up to 65 ms. A node
    creates few reference cycles, and young-generation collections find those of short requests. The state of a
    connection or a live read outlasts those collections, so it must not leave a cycle behind.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 20, 50)


def console_fields(config: ServerConfig, http: Address) -> list[str]:
    """Return the ready line's field with the URL of the web console, or no field if the console is off."""
    if not config.has_console:
        return []
    address = Address("localhost", http.port) if http.is_wildcard else http
    base_url = config.public_url or f"{'http' if config.tls is None else 'https'}://{address}"
    return [f"console={base_url}/console/"]


def silence_grpc_core() -> None:
    """Limit the log of gRPC's C core, which ignores the log format, to errors. Call this before importing gRPC."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    # Not at the top, because `config check` works in the base install, which lacks uvloop.
    import uvloop

    return uvloop.new_event_loop


def _fit_open_files(limits: Limits, *, has_store: bool, relays_grpc: bool) -> Limits:
    """Raise the open-file limit. If the system allows too few files, lower the connection limit.

    Shells and containers often start with a limit of 1,024, which is below the default connection limit.

    Raises:
        ConfigError: The open-file limit is too low for even the minimum number of connections.
    """
    required = FilePlan.for_connections(limits.max_connections, in_memory=not has_store, relays_grpc=relays_grpc)
    allowed = _raise_open_file_limit(required.files)
    plan = required.limited_to(allowed)
    if plan == required:
        return limits
    advice = f"raise the limit to {required.files} (ulimit -n in a shell, LimitNOFILE= in a systemd unit) and restart"
    min_connections = min(MIN_CONNECTIONS, required.connections)
    if plan.connections < min_connections:
        raise ConfigError(
            f"the open-file limit of {allowed} is too low: {required.reserved} files are reserved for internal use, "
            f"which leaves {plan.connections} of {required.connections} connections, and at least {min_connections} "
            f"are required; {advice}"
        )
    _log.warning(
        "open-file limit is too low; reducing max connections and rejecting the excess with 503",
        extra={
            "fields": {
                "open_file_limit": allowed,
                "reserved_files": required.reserved,
                "max_connections": plan.connections,
                "configured_connections": required.connections,
                "hint": advice,
            }
        },
    )
    return replace(limits, max_connections=plan.connections)


def _raise_open_file_limit(required: int) -> int:
    """Raise the soft open-file limit to the hard limit, and return the usable number of files.

    ``required`` is only a minimum. The number of connections to peers, other shards, webhooks and proxy upstreams is
    not known at startup.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return required
    maximum = _LINUX_OPEN_MAX if hard == resource.RLIM_INFINITY else hard
    for candidate in (maximum, required, _MACOS_OPEN_MAX):
        limit = max(soft, min(candidate, maximum))
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except (OSError, ValueError) as error:  # a sandbox may forbid this even below the hard limit
            _log.debug("cannot raise the open-file limit", extra={"fields": {"limit": limit, "error": str(error)}})
        else:
            return limit
    return soft


def _report_fatal(log_config: LogConfig, error: BaseException, code: int) -> int:
    """Report a fatal error in one line and return ``code``. The traceback is logged only at debug level."""
    _log.debug("traceback of the fatal error", exc_info=error)
    name = "" if isinstance(error, (ConfigError, DataDirLocked)) else f"{type(error).__name__}: "
    text = " ".join(str(error).split())
    message = f"{name}{text}" if text else type(error).__name__
    if log_config.format == "json":
        _log.error("fatal error", extra={"fields": {"error": message}})
        return code
    return report(message, code)


def report(message: str, code: int) -> int:
    """Print an error, or a warning if ``code`` is 0, to standard error. Return ``code``."""
    kind = "warning" if code == EXIT_OK else "error"
    _write_stderr(f"durable-streams: {kind}: {logs.escape(message)}\n")
    return code


def _write_stderr(text: str) -> None:
    """Write to standard error, ignoring failures: a closed pipe or a full disk must not prevent the exit."""
    with contextlib.suppress(OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()
