"""Wiring of the web console, and of the ``appends`` read view that it needs."""

from functools import partial

from durable_streams_cluster.api.validation import validate_path
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.features.console import appends, openapi
from durable_streams_cluster.features.console.site import STATIC_DIR, ConsoleSite
from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.http_api.extensions import HttpRoutes

CALL_TIMEOUT_S = 15.0


def _build_routes(context: NodeContext | GatewayContext, list_appends: appends.ListAppends) -> HttpRoutes:
    return HttpRoutes(
        console=ConsoleSite(STATIC_DIR, context.rng).respond if context.config.has_console else None,
        views={"appends": partial(appends.read_view, context.streams, list_appends)},
        description=openapi.SECTION,
    )


def _on_node(context: NodeContext) -> Contribution:
    shards = context.shards
    shards.serve(appends.LIST_APPENDS, appends.AppendLister(context.local, context.group).list_appends)

    async def list_appends(query: appends.AppendsQuery) -> list[appends.AppendInfo]:
        validate_path(query.path, "path", context.config.limits.max_path_bytes)
        shard = shards.slots.shard_of(query.path)
        try:
            return await shards.call(shard, appends.LIST_APPENDS, query, timeout_s=CALL_TIMEOUT_S)
        except OutcomeUnknown as error:  # The call stores nothing.
            raise Unavailable(f"cannot list the appends: shard {shard} did not respond; try again") from error

    routes = _build_routes(context, list_appends)
    return Contribution(
        http=[lambda _host: routes],
        control_services=[lambda server, _gateway: server.serve(appends.LIST_APPENDS, list_appends)],
    )


def _on_gateway(context: GatewayContext) -> Contribution:
    routes = _build_routes(context, partial(context.control.query, appends.LIST_APPENDS, timeout_s=CALL_TIMEOUT_S))
    return Contribution(http=[lambda _host: routes])


FEATURE = Feature(on_node=_on_node, on_gateway=_on_gateway)
