"""Wiring of the proxy feature, which the ``proxy.secret`` setting enables."""

from typing import NoReturn

from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.proxy import paths
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.extensions import HttpApi, HttpRoutes, Request, RequestRejected


def _reject_as_disabled(_request: Request) -> NoReturn:
    raise RequestRejected(responses.problem(404, "not_found", "the proxy is disabled: set proxy.secret to enable it"))


def _build(context: NodeContext | GatewayContext) -> Contribution:
    config = context.config.proxy
    if not config.secrets:
        disabled = HttpApi[None](routes={}, resolve=_reject_as_disabled)
        routes = HttpRoutes(apis=dict.fromkeys((paths.PROXY, paths.PASSTHROUGH), disabled))
        return Contribution(http=[lambda _: routes])
    # These modules load aiohttp and ada-url, which a server without a proxy does not need.
    from durable_streams_cluster.egress.client import HttpUpstreamClient
    from durable_streams_cluster.features.proxy.service import build_proxy

    return build_proxy(context, HttpUpstreamClient(config.max_requests))


FEATURE = Feature(on_node=_build, on_gateway=_build)
