"""Traces, where they are asked for (the setting ``traces``). Nothing of OpenTelemetry is loaded elsewhere."""

import contextlib
import importlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from durable_streams_cluster.common.errors import ConfigError

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import Traces


def traces(*, wanted: bool) -> "Traces | None":
    """What makes the spans of a node or a gateway. Raises ConfigError: OpenTelemetry is not installed."""
    return _load("otel").Traces() if wanted else None


@contextlib.contextmanager
def exported(service: str) -> Iterator[None]:
    """Let spans of this process leave for the length of a block, under this name; empty: there are none.

    Raises:
        ConfigError: OpenTelemetry is not installed.

    """
    end = _load("otlp_exporter").export(service) if service else None
    try:
        yield
    finally:
        if end is not None:
            end()


def _load(name: str) -> Any:
    try:
        return importlib.import_module(f"durable_streams_cluster.telemetry.{name}")
    except ImportError as error:
        install = "pip install 'durable-streams-cluster[otel]'"
        raise ConfigError(f"traces: OpenTelemetry is not here ({error}): {install}, or leave traces off") from error
