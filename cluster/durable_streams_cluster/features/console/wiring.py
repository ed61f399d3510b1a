"""Wiring of the web console."""

from durable_streams_cluster.features.console.site import STATIC_DIR, ConsoleSite
from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.http_api.extensions import HttpRoutes


def _build(context: NodeContext | GatewayContext) -> Contribution:
    if not context.config.has_console:
        return Contribution()
    routes = HttpRoutes(console=ConsoleSite(STATIC_DIR, context.rng).respond)
    return Contribution(http=[lambda _host: routes])


FEATURE = Feature(on_node=_build, on_gateway=_build)
