"""Optional tracing. OpenTelemetry is imported only if the ``traces`` setting is on."""

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from durable_streams_cluster.common.errors import ConfigError

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory


def create_span_factory(*, enabled: bool) -> SpanFactory | None:
    """Return a span factory, or None if tracing is off. Raises ConfigError if OpenTelemetry is not installed."""
    if not enabled:
        return None
    try:
        from durable_streams_cluster.telemetry.otel import SpanFactory
    except ImportError as error:
        raise _not_installed(error) from error
    return SpanFactory()


@contextlib.contextmanager
def exporting_spans(service: str) -> Iterator[None]:
    """Export this process's spans over OTLP for the duration of the block. An empty service name exports nothing.

    Raises:
        ConfigError: OpenTelemetry is not installed.
    """
    if not service:
        yield
        return
    try:
        from durable_streams_cluster.telemetry.otlp_exporter import start_export
    except ImportError as error:
        raise _not_installed(error) from error
    shutdown = start_export(service)
    try:
        yield
    finally:
        shutdown()


def _not_installed(error: ImportError) -> ConfigError:
    install = "pip install 'durable-streams-cluster[otel]'"
    return ConfigError(f"traces: OpenTelemetry is not installed ({error}): run {install}, or turn traces off")
