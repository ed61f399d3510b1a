"""The status and latency metrics of requests on the ASGI path. The fast path records its own."""

from collections.abc import Awaitable, Mapping, MutableMapping
from typing import Any, cast

from durable_streams_cluster.common.asgi import Message, Send
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.telemetry.metrics import Metrics

_LIVE_READ_KEY = "durable-streams.is_live_read"


class RequestMeter:
    """Recorder of one request's status, and of the time until its response starts.

    Attributes:
        route: The name under which the latency is recorded. None if the request matches no route.
    """

    __slots__ = ("_metrics", "_scope", "_send", "_started_ns", "route")

    def __init__(self, metrics: Metrics, scope: Mapping[str, Any], send: Send) -> None:
        self._metrics = metrics
        self._scope = scope
        self._send = send
        self._started_ns = metrics.monotonic_ns()
        self.route: str | None = None

    def send(self, message: Message) -> Awaitable[None]:
        """Send a message for a handler that streams its response, and record the start of that response."""
        if message["type"] == "http.response.start":
            self.record(message["status"])
        return self._send(message)

    def record(self, status: int, limit: Limit | None = None) -> None:
        """Record that the response starts now. ``limit`` is the limit that has rejected the request, if any."""
        metrics = self._metrics
        metrics.count_request(self._scope["method"], status, limit)
        if self.route is not None and _LIVE_READ_KEY not in self._scope:
            metrics.http_request_seconds[self.route].observe((metrics.monotonic_ns() - self._started_ns) / 1e9)


def mark_live_read(scope: Mapping[str, Any]) -> None:
    """Exclude the request from the latency metric. A live read waits for the stream's writer, not for this server."""
    cast("MutableMapping[str, Any]", scope)[_LIVE_READ_KEY] = True
