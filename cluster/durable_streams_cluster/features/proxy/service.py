"""The components of an enabled proxy."""

from random import Random

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.client import UpstreamClient
from durable_streams_cluster.features.proxy import openapi, paths
from durable_streams_cluster.features.proxy.manager import ResponseManager
from durable_streams_cluster.features.proxy.metrics import MeteredUpstreamClient
from durable_streams_cluster.features.proxy.passthrough import PassthroughApi
from durable_streams_cluster.features.proxy.routes import ProxyApi
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor


class ProxyService:
    """The proxy of one process. It owns ``upstream_client`` and closes it in :meth:`finish`."""

    def __init__(
        self,
        config: ProxyConfig,
        *,
        streams: StreamService,
        upstream_client: UpstreamClient,
        limits: Limits,
        clock: Clock,
        rng: Random,
        supervisor: Supervisor,
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._streams = streams
        self._upstream_client = MeteredUpstreamClient(upstream_client, clock.monotonic_ns)
        self._metrics = metrics
        self._clock = clock
        self._responses = ResponseManager(config, streams, limits, clock, rng, supervisor)
        metrics.register(self._upstream_client.collect_metrics)
        metrics.register(self._responses.collect_metrics)

    def http_routes(self, host: ExtensionHost) -> HttpRoutes:
        """Build the proxy API and the pass-through routes."""
        responses, upstream_client = self._responses, self._upstream_client
        api = ProxyApi(self._config, host, responses, upstream_client, self._clock)
        routes = PassthroughApi(
            self._config, api, host, responses, self._streams, upstream_client, host.budget.page_bytes, self._metrics
        )
        return HttpRoutes(
            apis={paths.PROXY: api.build_api(), paths.PASSTHROUGH: routes.build_api()}, description=openapi.SECTION
        )

    async def finish(self, timeout_s: float) -> None:
        """Wait for responses that are being recorded, and abort the rest before ``timeout_s`` has passed."""
        await self._responses.finish(timeout_s)
        await self._upstream_client.aclose()
