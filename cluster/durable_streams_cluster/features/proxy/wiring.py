"""Builds the whole proxy behind a gateway, and ends it."""

from random import Random

from durable_streams_cluster.api.interface import Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.client import HttpUpstreams, Upstreams
from durable_streams_cluster.features.proxy.manager import Responses
from durable_streams_cluster.features.proxy.passthrough import Routes
from durable_streams_cluster.features.proxy.routes import ProxyApi
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.app import GatewayApp


class Proxy:
    """See the module."""

    def __init__(
        self,
        config: ProxyConfig,
        app: GatewayApp,
        streams: Streams,
        limits: Limits,
        clock: Clock,
        rng: Random,
        upstreams: Upstreams | None = None,
    ) -> None:
        """From now on ``app`` serves its paths. ``upstreams``: of a test."""
        self._upstreams = upstreams or HttpUpstreams(config.max_requests)
        self._responses = Responses(config, streams, limits, clock, rng)
        proxy = ProxyApi(config, app, self._responses, self._upstreams, clock)
        page_bytes = app.crowd.page_bytes
        routes = Routes(dict(config.routes), proxy, app, self._responses, streams, self._upstreams, page_bytes)
        app.apis |= {paths.PROXY: proxy, paths.ROUTES: routes}

    async def finish(self, timeout_s: float) -> None:
        """Let what is under way come to its end, or end it before the time is up."""
        await self._responses.finish(timeout_s)
        await self._upstreams.aclose()
