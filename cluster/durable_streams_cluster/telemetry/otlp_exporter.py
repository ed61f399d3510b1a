"""Span export over OTLP, configured by the standard OpenTelemetry environment variables.

These include ``OTEL_EXPORTER_OTLP_ENDPOINT`` (default http://localhost:4317), ``OTEL_TRACES_SAMPLER`` (by default,
every trace is sampled unless the caller decided otherwise) and ``OTEL_SERVICE_NAME``.
"""

import threading
from collections.abc import Callable

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

FLUSH_TIMEOUT_S = 1.0
"""Time allowed for flushing spans at shutdown. It is short because the collector may be down."""


def start_export(service: str) -> Callable[[], None]:
    """Start exporting spans under the name ``service``, unless the environment overrides that name.

    Returns:
        A function that flushes pending spans for up to ``FLUSH_TIMEOUT_S`` and then stops the export.
    """
    resource = Resource.create({"service.name": service}).merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    exporter = OTLPSpanExporter()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    def shutdown() -> None:
        flush_thread = threading.Thread(target=provider.shutdown, name="otlp-flush", daemon=True)
        flush_thread.start()
        flush_thread.join(FLUSH_TIMEOUT_S)
        if flush_thread.is_alive():
            exporter.shutdown()  # Abort the exporter's retries.

    return shutdown
