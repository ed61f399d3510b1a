"""Wiring of the Yjs feature: the HTTP API and awareness everywhere, and document compaction on nodes."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.yjs import openapi
from durable_streams_cluster.features.yjs.awareness import AwarenessHandler
from durable_streams_cluster.features.yjs.compactor import DocumentCompactor
from durable_streams_cluster.features.yjs.merge_process import MergePool
from durable_streams_cluster.features.yjs.paths import LOG_PREFIX, PREFIX
from durable_streams_cluster.features.yjs.rooms import Rooms
from durable_streams_cluster.features.yjs.routes import YjsApi
from durable_streams_cluster.features.yjs.writer import UpdateWriter
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes
from durable_streams_cluster.http_api.live import LiveReads


def _serve_documents(context: NodeContext | GatewayContext, validator: MergePool) -> Contribution:
    streams = context.streams
    limits = context.config.limits
    clock = context.clock
    rooms = Rooms(clock, context.publish, limits.shares.awareness_bytes, context.metrics.limit_registry)
    writer = UpdateWriter(streams, validator, limits, context.metrics.limit_registry, clock)
    context.metrics.register(rooms.collect_metrics)
    context.metrics.register(writer.collect_metrics)

    def http_routes(host: ExtensionHost) -> HttpRoutes:
        live = LiveReads(rooms, host.budget, limits, clock, context.rng, context.metrics)
        host.auth.on_change(live.reauthenticate)
        awareness = AwarenessHandler(host, streams, rooms, live, clock, context.metrics)
        documents = YjsApi(host, streams, writer, awareness, limits, context.metrics)
        return HttpRoutes(apis={PREFIX: documents.build_api()}, description=openapi.SECTION)

    # A room's name starts with the path of its document's log.
    return Contribution(
        http=[http_routes],
        topics={LOG_PREFIX: rooms.deliver},
        tasks={"awareness-eviction": rooms.run},
        on_close=[validator.aclose],
    )


def build_on_node(context: NodeContext, create_pool: Callable[[], MergePool]) -> Contribution:
    """Build the feature on a node. ``create_pool`` is called once for validation and once for compaction."""
    config = context.config
    api = _serve_documents(context, create_pool())
    # Compaction has its own subprocesses, because a merge is slow and must not delay the validation of writes.
    merger = create_pool()
    compactor = DocumentCompactor(
        context.group, merger, config.yjs_compaction_threshold, config.limits.max_append_bytes
    )
    context.metrics.register(compactor.collect_metrics)
    return replace(
        api,
        tasks={"yjs-compaction": compactor.queue.run, "yjs-idle-scan": compactor.watch_idle, **api.tasks},
        on_close=[merger.aclose, *api.on_close],
    )


def _pool_factory(context: NodeContext | GatewayContext) -> Callable[[], MergePool]:
    return partial(MergePool, context.config.limits.shares.yjs_merge_bytes)


FEATURE = Feature(
    on_node=lambda context: build_on_node(context, _pool_factory(context)),
    on_gateway=lambda context: _serve_documents(context, _pool_factory(context)()),
)
