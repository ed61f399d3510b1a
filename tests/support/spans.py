"""In-memory collection of trace spans."""

from collections.abc import Sequence
from typing import Any

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import Sampler

from durable_streams_cluster.telemetry.otel import SpanFactory


class SpanRecorder:
    """A recorder of the finished spans that were created through ``span_factory``."""

    def __init__(self, sampler: Sampler | None = None) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(sampler=sampler, shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.span_factory = SpanFactory(self.provider)

    @property
    def all(self) -> Sequence[ReadableSpan]:
        return self._exporter.get_finished_spans()

    @property
    def names(self) -> list[str]:
        """The span names, in order of completion."""
        return [span.name for span in self.all]

    def one(self, name: str) -> ReadableSpan:
        (match,) = (span for span in self.all if span.name == name)
        return match

    def child_names(self, span: ReadableSpan) -> list[str]:
        """Return the names of a span's children, ordered by start time."""
        children = [child for child in self.all if child.parent is not None and child.parent.span_id == id_of(span)]
        return [child.name for child in sorted(children, key=lambda child: child.start_time or 0)]


def id_of(span: ReadableSpan) -> int:
    context = span.get_span_context()
    assert context is not None
    return context.span_id


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})
