"""Trace export from a gateway and a node to an OTLP collector."""

import sys
import threading
from collections.abc import Iterator
from concurrent import futures
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import (
    TraceServiceServicer,
    add_TraceServiceServicer_to_server,
)
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.telemetry import tracing
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, free_ports, running

pytestmark = pytest.mark.integration

TEXT = {"Content-Type": "text/plain"}
TRACE = f"{7:032x}"


class Collector(TraceServiceServicer):
    """A fake OTLP collector that stores spans by service and span name."""

    def __init__(self) -> None:
        self.spans: dict[tuple[str, str], Span] = {}
        self.received = threading.Event()

    def Export(self, request: ExportTraceServiceRequest, context: Any) -> ExportTraceServiceResponse:  # noqa: N802
        for resource in request.resource_spans:
            service = next(
                attribute.value.string_value
                for attribute in resource.resource.attributes
                if attribute.key == "service.name"
            )
            for scope in resource.scope_spans:
                self.spans |= {(service, span.name): span for span in scope.spans if span.trace_id.hex() == TRACE}
        return ExportTraceServiceResponse()


@contextmanager
def running_collector() -> Iterator[tuple[Collector, int]]:
    server = grpc.server(futures.ThreadPoolExecutor(2))
    collector = Collector()
    add_TraceServiceServicer_to_server(collector, server)
    port = server.add_insecure_port(f"{LOOPBACK}:0")
    server.start()
    try:
        yield collector, port
    finally:
        server.stop(None).wait()


def set_otlp_endpoint(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://{LOOPBACK}:{port}")


class TracedServer(Server):
    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_TRACES": "true"}


class TracedGateway(GatewayServer):
    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_TRACES": "true", "OTEL_SERVICE_NAME": "front"}


def test_trace_spans_gateway_and_node_write_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_collector() as (collector, port):
        set_otlp_endpoint(monkeypatch, port)
        with running(TracedServer(tmp_path / "node")) as node:
            target = f"{LOOPBACK}:{node.ports['grpc']}"
            with running(TracedGateway(tmp_path / "gateway", [target])) as gateway:
                url = gateway.stream("s")
                assert httpx.put(url, headers=TEXT).status_code == 201
                parent = f"00-{TRACE}-{9:016x}-01"
                assert httpx.post(url, content=b"x", headers=TEXT | {"traceparent": parent}).status_code == 204
        # Both processes flushed their spans before they exited.
        spans = collector.spans
        request = spans["front", "POST /v1/stream/{path}"]
        write = spans["durable-streams", "append"]
        assert request.parent_span_id.hex() == f"{9:016x}"
        assert write.parent_span_id == request.span_id
        for step in ("propose", "replicate", "sync", "apply"):
            assert spans["durable-streams", step].parent_span_id == write.span_id
        assert len(spans) == 6


def test_unreachable_collector_does_not_block_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_otlp_endpoint(monkeypatch, *free_ports(1))
    with running(TracedServer(tmp_path)) as node:
        assert httpx.put(node.stream("s"), headers=TEXT).status_code == 201
        assert node.stop() == 0


def test_missing_opentelemetry_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "durable_streams_cluster.telemetry.otel", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ConfigError, match=r"pip install 'durable-streams-cluster\[otel\]'"):
        tracing.create_span_factory(enabled=True)
    assert tracing.create_span_factory(enabled=False) is None
