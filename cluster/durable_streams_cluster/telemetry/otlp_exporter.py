"""Where spans of this process go: by OTLP, as the variables say that every program with OpenTelemetry reads.

``OTEL_EXPORTER_OTLP_ENDPOINT`` (http://localhost:4317), ``OTEL_TRACES_SAMPLER`` (all, but what its caller does not
keep), ``OTEL_SERVICE_NAME`` and the like.
"""

import threading
from collections.abc import Callable

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

LAST_S = 1.0
"""How long a process that ends waits for its last spans to leave; whoever takes them may be gone."""


def export(service: str) -> Callable[[], None]:
    """Let spans leave; ``service`` is what the process is called, unless the variables say otherwise.

    Returns:
        What ends that, once the last spans have left or ``LAST_S`` have passed.
    """
    resource = Resource.create({"service.name": service}).merge(OTELResourceDetector().detect())
    provider, exporter = TracerProvider(resource=resource, shutdown_on_exit=False), OTLPSpanExporter()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    def end() -> None:
        ending = threading.Thread(target=provider.shutdown, name="last spans", daemon=True)
        ending.start()
        ending.join(LAST_S)
        if ending.is_alive():
            exporter.shutdown()  # It would try again and again.

    return end
