"""Wiring of the Yjs feature: the HTTP API and awareness everywhere, and document compaction on nodes."""

from dataclasses import replace

from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.yjs.awareness import Presence
from durable_streams_cluster.features.yjs.compactor import Documents
from durable_streams_cluster.features.yjs.merge_process import Merger
from durable_streams_cluster.features.yjs.paths import LOGS, PREFIX
from durable_streams_cluster.features.yjs.rooms import Rooms
from durable_streams_cluster.features.yjs.routes import YjsApi
from durable_streams_cluster.features.yjs.writer import Writing
from durable_streams_cluster.http_api.extensions import Gateway, HttpRoutes
from durable_streams_cluster.http_api.live import LiveReads


def _serve_documents(context: NodeContext | GatewayContext) -> Contribution:
    streams, limits, clock = context.streams, context.config.limits, context.clock
    rooms = Rooms(clock, context.publish)
    checker = Merger()

    def http_routes(gateway: Gateway) -> HttpRoutes:
        live = LiveReads(rooms, gateway.budget, limits, clock, context.rng, context.metrics)
        gateway.auth.on_change(live.reauthenticate)
        presence = Presence(gateway, streams, rooms, live, clock)
        writing = Writing(streams, checker, limits, clock)
        return HttpRoutes(apis={PREFIX: YjsApi(gateway, streams, writing, presence, gateway.budget, limits, clock)})

    # A room's name starts with the path of its document's log.
    return Contribution(http=[http_routes], topics={LOGS: rooms.hear}, tasks=[rooms.run], on_close=[checker.aclose])


def _on_node(context: NodeContext) -> Contribution:
    config, api = context.config, _serve_documents(context)
    # Compaction has its own subprocess, because a merge can take a second and must not delay the validation of writes.
    merger = Merger()
    compactor = Documents(context.group, merger, config.yjs_merge_after, config.limits.max_append_bytes)
    return replace(api, tasks=[compactor.run, compactor.calm, *api.tasks], on_close=[merger.aclose, *api.on_close])


FEATURE = Feature(on_node=_on_node, on_gateway=_serve_documents)
