"""Creation of OpenTelemetry spans.

``tracing`` imports this module only if tracing is enabled. Export is configured elsewhere: by ``otlp_exporter`` in a
node or gateway process, and by the host application for an embedded node.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping

from opentelemetry import context, trace
from opentelemetry.trace import Span, SpanKind, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from durable_streams_cluster.common.version import __version__

__all__ = ["Span", "SpanFactory"]

Attributes = Mapping[str, str | int]

HEADERS = (b"traceparent", b"tracestate")
"""Request headers that propagate a trace (W3C Trace Context)."""
_propagator = TraceContextTextMapPropagator()


class SpanFactory:
    """The span factory of a process. Unsampled traces are cheap, because no child spans are created for them."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        """Create spans with ``provider``, or with the global tracer provider if it is None."""
        self._tracer = trace.get_tracer("durable-streams-cluster", __version__, provider)

    def start_request(self, name: str, headers: Iterable[tuple[bytes, bytes]], attributes: Attributes) -> Span:
        """Start the span of an HTTP request, continuing the trace in its headers if there is one."""
        carrier = {key.decode(): value.decode("latin-1") for key, value in headers if key in HEADERS}
        parent = _propagator.extract(carrier) if carrier else None
        return self._tracer.start_span(name, parent, SpanKind.SERVER, attributes)

    def start_operation(self, name: str, attributes: Attributes) -> Span | None:
        """Start the span of an operation in the current context. Return None if the trace is not sampled."""
        parent_context = trace.get_current_span().get_span_context()
        if not parent_context.trace_flags.sampled:
            return None
        kind = SpanKind.SERVER if parent_context.is_remote else SpanKind.INTERNAL
        return self._tracer.start_span(name, None, kind, attributes)

    def start_child(self, name: str, parent: Span) -> Span:
        """Start a child span of ``parent``."""
        return self._tracer.start_span(name, trace.set_span_in_context(parent))

    def current_traceparent(self) -> str:
        """Return the W3C ``traceparent`` of the current span, or an empty string if there is none."""
        carrier: dict[str, str] = {}
        _propagator.inject(carrier)
        return carrier.get("traceparent", "")

    @contextlib.contextmanager
    def use_parent(self, parent: Span | str) -> Iterator[None]:
        """Make ``parent``, a span or a remote ``traceparent`` value, the parent of spans started in the block."""
        if isinstance(parent, str):
            token = context.attach(_propagator.extract({"traceparent": parent}))
        else:
            token = context.attach(trace.set_span_in_context(parent))
        try:
            yield
        finally:
            context.detach(token)
