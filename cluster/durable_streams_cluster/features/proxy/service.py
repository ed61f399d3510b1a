"""The components of an enabled proxy."""

from durable_streams_cluster.egress.client import UpstreamClient
from durable_streams_cluster.features.interface import Contribution, GatewayContext, NodeContext
from durable_streams_cluster.features.proxy import openapi, paths
from durable_streams_cluster.features.proxy.manager import ResponseManager
from durable_streams_cluster.features.proxy.passthrough import PassthroughApi
from durable_streams_cluster.features.proxy.routes import ProxyApi
from durable_streams_cluster.features.proxy.upstream import UpstreamCaller
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes


def build_proxy(context: NodeContext | GatewayContext, upstream_client: UpstreamClient) -> Contribution:
    """Build the proxy of one process. It owns ``upstream_client``, and closes it after draining."""
    config = context.config.proxy
    streams = context.streams
    clock = context.clock
    upstream = UpstreamCaller(upstream_client, clock.monotonic_ns)
    responses = ResponseManager(
        config,
        upstream,
        streams,
        context.config.limits,
        context.metrics.limit_registry,
        clock,
        context.rng,
        context.supervisor,
    )
    context.metrics.register(upstream.collect_metrics)
    context.metrics.register(responses.collect_metrics)

    def http_routes(host: ExtensionHost) -> HttpRoutes:
        api = ProxyApi(config, host, responses, clock)
        passthrough = PassthroughApi(config, api, host, responses, streams, context.metrics)
        return HttpRoutes(
            apis={paths.PROXY: api.build_api(), paths.PASSTHROUGH: passthrough.build_api()}, description=openapi.SECTION
        )

    return Contribution(http=[http_routes], on_drain=[responses.finish])
