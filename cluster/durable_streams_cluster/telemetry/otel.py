"""Traces: what took how long on the way of one request, as spans of OpenTelemetry. The door to it.

Loaded only where traces are asked for (``tracing``). Where spans go is not its business: processes of ours have
``otlp_exporter``, and an embedded node leaves that to its program.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping

from opentelemetry import context, trace
from opentelemetry.trace import Span, SpanKind, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from durable_streams_cluster.common.version import __version__

__all__ = ["Span", "Traces"]

Attributes = Mapping[str, str | int]

HEADERS = (b"traceparent", b"tracestate")
"""Of a request that is part of a trace (W3C Trace Context)."""
_propagator = TraceContextTextMapPropagator()


class Traces:
    """Spans of one process. A trace that is not kept costs little: nothing below its first span is made."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        """``provider`` takes the spans; None: the one of the process, be it ours or its program's."""
        self._tracer = trace.get_tracer("durable-streams-cluster", __version__, provider)

    def request(self, name: str, headers: Iterable[tuple[bytes, bytes]], attributes: Attributes) -> Span:
        """Begin the span of a request over HTTP, in the trace that its headers name, if they do."""
        carrier = {key.decode(): value.decode("latin-1") for key, value in headers if key in HEADERS}
        parent = _propagator.extract(carrier) if carrier else None
        return self._tracer.start_span(name, parent, SpanKind.SERVER, attributes)

    def operation(self, name: str, attributes: Attributes) -> Span | None:
        """Begin the span of what is asked for in the present context; None: nobody keeps that trace."""
        asked = trace.get_current_span().get_span_context()
        if not asked.trace_flags.sampled:
            return None
        kind = SpanKind.SERVER if asked.is_remote else SpanKind.INTERNAL
        return self._tracer.start_span(name, None, kind, attributes)

    def step(self, name: str, of: Span) -> Span:
        """Begin a part of a span."""
        return self._tracer.start_span(name, trace.set_span_in_context(of))

    @contextlib.contextmanager
    def below(self, parent: Span | str) -> Iterator[None]:
        """What is asked for in this block is part of ``parent``: a span, or a ``traceparent`` from elsewhere."""
        if isinstance(parent, str):
            token = context.attach(_propagator.extract({"traceparent": parent}))
        else:
            token = context.attach(trace.set_span_in_context(parent))
        try:
            yield
        finally:
            context.detach(token)
