"""Wiring of the subscriptions feature."""

from dataclasses import replace
from functools import partial
from random import Random

from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.subscriptions import dispatcher, openapi
from durable_streams_cluster.features.subscriptions.authorization import SubscriptionAuthorizer
from durable_streams_cluster.features.subscriptions.catalog import StreamCatalog
from durable_streams_cluster.features.subscriptions.compactor import SubscriptionLogCompactor
from durable_streams_cluster.features.subscriptions.forwarding import (
    GatewaySubscriptions,
    ShardedSubscriptions,
    serve_gateway,
)
from durable_streams_cluster.features.subscriptions.handlers import LocalSubscriptions
from durable_streams_cluster.features.subscriptions.index import INDEX_TASK, SubscriptionIndex
from durable_streams_cluster.features.subscriptions.interface import SubscriptionApi
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.quota import SubscriptionQuota
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, SubscriptionRoutes
from durable_streams_cluster.features.subscriptions.service import SubscriptionService
from durable_streams_cluster.features.subscriptions.servicer import SERVICE, SubscriptionsServicer
from durable_streams_cluster.features.subscriptions.shard_calls import path_on_shard
from durable_streams_cluster.features.subscriptions.signing import Keyring
from durable_streams_cluster.features.subscriptions.suspensions import SUSPENSION_TASK, SuspensionMonitor
from durable_streams_cluster.features.subscriptions.wake_trimmer import TRIM_TASK, WakeStreamTrimmer
from durable_streams_cluster.features.subscriptions.watch_client import WATCH_TASK, WatchClient
from durable_streams_cluster.features.subscriptions.watch_server import WatchServer
from durable_streams_cluster.features.subscriptions.webhooks import WebhookClient
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes
from durable_streams_cluster.routing.write_queue import TIMEOUT_MARGIN_S
from durable_streams_cluster.telemetry.supervisor import Task


class SubscriptionComponents:
    """The subscription components that run on a node."""

    def __init__(self, context: NodeContext, sender: dispatcher.WebhookSender) -> None:
        """Build the components of a node whose webhooks go to ``sender``."""
        group = context.group
        streams = context.local
        shards = context.shards
        config = context.config
        clock = context.clock
        rng = context.rng
        pacer = Pacer()
        index = self.index = SubscriptionIndex(group, streams, shards, pacer)
        watches = WatchClient(shards, index, group.supervisor, rng)
        service = SubscriptionService(
            group=group,
            streams=streams,
            index=index,
            catalog=StreamCatalog(group, streams, shards, index, pacer),
            watches=watches,
            quota=SubscriptionQuota(shards, index, pacer, context.metrics.limit_registry),
            pacer=pacer,
            clock=clock,
            rng=rng,
            public_url="" if config.public_url is None else config.public_url + paths.PREFIX[:-1].decode(),
        )
        copy_path = path_on_shard(shards.slots, shards.shard, "signing-key-copies") if shards.shard != 0 else None
        keys = Keyring(context.streams, clock.wall_ms, rng.randbytes, copy_path)
        authorizer = SubscriptionAuthorizer(context.authenticator, pacer)
        suspensions = SuspensionMonitor(index, authorizer, pacer)
        wake_dispatcher = dispatcher.WakeDispatcher(
            group=group,
            streams=context.streams,
            service=service,
            authorizer=authorizer,
            suspensions=suspensions,
            pacer=pacer,
            keys=keys,
            sender=sender,
            clock=clock,
            rng=rng,
            metrics=context.metrics,
        )
        if context.authenticator is not None:
            context.authenticator.on_change.append(wake_dispatcher.on_policy_change)
            context.authenticator.revocation_list.on_change.append(wake_dispatcher.on_tokens_revoked)
        self.api: SubscriptionApi = LocalSubscriptions(
            service=service,
            authorizer=authorizer,
            pacer=pacer,
            keys=keys,
            is_webhook_allowed=sender.is_allowed,
            max_path_bytes=config.limits.max_path_bytes,
            clock=clock,
        )
        compactor = SubscriptionLogCompactor(group, index)
        index.on_change.append(compactor.on_change)
        trimmer = WakeStreamTrimmer(group, streams.cold, pacer)
        self.tasks: dict[str, Task] = {
            INDEX_TASK: index.run,
            dispatcher.DISPATCH_TASK: wake_dispatcher.run,
            "subscription-compaction": compactor.queue.run,
            TRIM_TASK: trimmer.queue.run,
            "signing-key-refresh": keys.run,
        }
        """Background tasks that run from node startup until they are cancelled."""
        if context.authenticator is not None:
            context.authenticator.on_change.append(suspensions.request_scan)
            context.authenticator.revocation_list.on_change.append(lambda _: suspensions.request_scan())
            self.tasks[SUSPENSION_TASK] = suspensions.run
        if shards.slots.shard_count > 1:
            self.api = ShardedSubscriptions(self.api, shards, config.limits.max_path_bytes)
            index.on_target.append(watches.on_target)
            self.tasks |= {
                WATCH_TASK: watches.run,
                "subscription-watch-server": WatchServer(group, shards, index, pacer).run,
            }


def http_routes(handler: JsonHandler, rng: Random, host: ExtensionHost) -> HttpRoutes:
    """Build the HTTP API of subscriptions."""
    api = SubscriptionRoutes(host, handler=handler, rng=rng).build_api()
    return HttpRoutes(apis={paths.CONTROL_PREFIX: api}, description=openapi.SECTION)


def contribute(context: NodeContext, components: SubscriptionComponents) -> Contribution:
    """Return the APIs and the background tasks of a node's components."""
    return Contribution(
        http=[partial(http_routes, JsonHandler(components.api), context.rng)],
        rpc_handlers=SubscriptionsServicer(components.api, context.base_url).handlers(),
        control_services=[partial(serve_gateway, components.api, context.base_url)],
        tasks=components.tasks,
    )


def _on_node(context: NodeContext) -> Contribution:
    webhooks = WebhookClient(context.config.webhooks)
    return replace(contribute(context, SubscriptionComponents(context, webhooks)), on_close=[webhooks.aclose])


def _on_gateway(context: GatewayContext) -> Contribution:
    limits = context.config.limits
    api = GatewaySubscriptions(context.control, limits.proposal_timeout_s + TIMEOUT_MARGIN_S)
    return Contribution(
        http=[partial(http_routes, JsonHandler(api), context.rng)],
        rpc_handlers=SubscriptionsServicer(api, context.base_url).handlers(),
    )


FEATURE = Feature(on_node=_on_node, on_gateway=_on_gateway, grpc_services=[SERVICE])
