"""The proxy's requests to upstream servers, and their metrics."""

from collections.abc import Callable, Iterator

from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import UpstreamClient, UpstreamResponse
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout, UpstreamUnreachable
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy.errors import NO_UPSTREAM_RESPONSE, proxy_error
from durable_streams_cluster.telemetry.metrics import EXTERNAL_BUCKETS_S, Histogram, Metric, counter

_STATUS_CLASSES = {2: "2xx", 3: "3xx", 4: "4xx", 5: "5xx"}
_FAILURES: dict[type[UpstreamError], str] = {UpstreamUnreachable: "unreachable", UpstreamTimeout: "timeout"}
_OTHER_FAILURE = "error"


class UpstreamCaller:
    """A wrapper for an ``UpstreamClient`` that records metrics, and converts failures and redirects to HTTP errors."""

    def __init__(self, client: UpstreamClient, monotonic_ns: Callable[[], int]) -> None:
        self._client = client
        self._monotonic_ns = monotonic_ns
        self._outcomes = dict.fromkeys((*_STATUS_CLASSES.values(), *_FAILURES.values(), _OTHER_FAILURE), 0)
        self._seconds = Histogram(EXTERNAL_BUCKETS_S)

    async def request(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> UpstreamResponse:
        """Send a request and return as soon as the response headers arrive. Raises RequestRejected."""
        try:
            with self._seconds.time(self._monotonic_ns):
                response = await self._client.request(method, target, headers, body)
        except UpstreamError as error:
            self._outcomes[_FAILURES.get(type(error), _OTHER_FAILURE)] += 1
            if isinstance(error, UpstreamTimeout):
                raise proxy_error(504, "UPSTREAM_TIMEOUT", str(error)) from None
            raise proxy_error(502, "UPSTREAM_ERROR", str(error), NO_UPSTREAM_RESPONSE) from None
        self._outcomes[_STATUS_CLASSES.get(response.status // 100, _OTHER_FAILURE)] += 1
        # Following a redirect would bypass the allowlist (PROXY_PROTOCOL 6.1). Relaying it would let the upstream
        # server direct the client's request, with its credentials, at this server's other routes.
        if 300 <= response.status < 400 and response.status != 304:
            response.close()
            raise proxy_error(400, "REDIRECT_NOT_ALLOWED", "redirects are not followed", field="Upstream-URL")
        return response

    async def aclose(self) -> None:
        """Close all connections."""
        await self._client.aclose()

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the metrics of upstream requests."""
        requests_help = "Upstream requests, by status class or failure (unreachable, timeout or error)."
        yield counter("proxy_upstream_requests", requests_help, self._outcomes, "outcome")
        yield self._seconds.family("proxy_upstream_seconds", "Time until an upstream server responded or failed.")
