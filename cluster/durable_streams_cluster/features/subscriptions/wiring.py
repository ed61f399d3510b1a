"""Wiring of the subscriptions feature."""

from dataclasses import replace
from functools import partial
from random import Random
from typing import Protocol

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.handle import GroupHandle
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
from durable_streams_cluster.features.subscriptions.shard_calls import local_path
from durable_streams_cluster.features.subscriptions.signing import Keyring
from durable_streams_cluster.features.subscriptions.wake_streams import AUDIT_TASK, WakeStreamRegistry
from durable_streams_cluster.features.subscriptions.watch_client import WATCH_TASK, WatchClient
from durable_streams_cluster.features.subscriptions.watch_server import WatchServer
from durable_streams_cluster.features.subscriptions.webhooks import WebhookClient
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.extensions import ExtensionHost, HttpRoutes
from durable_streams_cluster.routing.write_queue import TIMEOUT_MARGIN_S
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Task


class AllowlistedWebhookSender(dispatcher.WebhookSender, Protocol):
    """A webhook sender that also checks URLs against an allowlist."""

    def is_allowed(self, url: str) -> bool:
        """Return whether webhooks may be sent to a URL."""
        ...


class SubscriptionComponents:
    """The subscription components that run on a node."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        sender: AllowlistedWebhookSender,
        authenticator: Authenticator | None,
        limits: Limits,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        *,
        router: StreamService,
        shards: ShardCalls,
        public_url: str = "",
    ) -> None:
        """Build the components.

        ``streams`` serves this node's shard, and ``router`` all shards. ``rng`` must be cryptographically secure.
        ``public_url`` is the configured URL prefix of streams, if any.
        """
        pacer = Pacer()
        index = self.index = SubscriptionIndex(group, streams, shards, pacer)
        watches = WatchClient(shards, index, group.supervisor, rng)
        wake_streams = WakeStreamRegistry(group, streams, shards, index, pacer)
        service = SubscriptionService(
            group=group,
            streams=streams,
            index=index,
            catalog=StreamCatalog(group, streams, shards, index, pacer),
            watches=watches,
            quota=SubscriptionQuota(shards, index),
            pacer=pacer,
            clock=clock,
            rng=rng,
            public_url=public_url,
        )
        copy_path = local_path(shards, "signing-key-copies") if shards.shard != 0 else None
        keys = Keyring(router, clock.wall_ms, rng.randbytes, copy_path)
        authorizer = SubscriptionAuthorizer(authenticator, pacer)
        wake_dispatcher = dispatcher.WakeDispatcher(
            group=group,
            streams=router,
            wake_streams=wake_streams,
            service=service,
            authorizer=authorizer,
            pacer=pacer,
            keys=keys,
            sender=sender,
            clock=clock,
            rng=rng,
            metrics=metrics,
        )
        if authenticator is not None:
            authenticator.on_change.append(wake_dispatcher.on_policy_change)
        self.api: SubscriptionApi = LocalSubscriptions(
            service=service,
            authorizer=authorizer,
            pacer=pacer,
            keys=keys,
            wake_streams=wake_streams,
            is_webhook_allowed=sender.is_allowed,
            max_path_bytes=limits.max_path_bytes,
            clock=clock,
        )
        compactor = SubscriptionLogCompactor(group, index)
        index.on_change.append(compactor.on_change)
        self.tasks: dict[str, Task] = {
            INDEX_TASK: index.run,
            dispatcher.DISPATCH_TASK: wake_dispatcher.run,
            "subscription-compaction": compactor.queue.run,
            "signing-key-refresh": keys.run,
        }
        """Background tasks that run from node startup until they are cancelled."""
        if shards.slots.shard_count > 1:
            self.api = ShardedSubscriptions(self.api, shards, limits.max_path_bytes)
            index.on_target.append(watches.on_target)
            self.tasks |= {
                WATCH_TASK: watches.run,
                "subscription-watch-server": WatchServer(group, shards, index, pacer).run,
                AUDIT_TASK: wake_streams.run,
            }


def http_routes(handler: JsonHandler, rng: Random, host: ExtensionHost) -> HttpRoutes:
    """Build the HTTP API of subscriptions."""
    api = SubscriptionRoutes(host, handler=handler, rng=rng).build_api()
    return HttpRoutes(apis={paths.CONTROL_PREFIX: api}, description=openapi.SECTION)


def build_components(context: NodeContext, sender: AllowlistedWebhookSender) -> SubscriptionComponents:
    """Build the components of a node whose webhooks go to ``sender``."""
    config = context.config
    url = "" if config.public_url is None else config.public_url + paths.PREFIX[:-1].decode()
    return SubscriptionComponents(
        context.group,
        context.local,
        sender,
        context.authenticator,
        config.limits,
        context.clock,
        context.rng,
        context.metrics,
        router=context.streams,
        shards=context.shards,
        public_url=url,
    )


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
    return replace(contribute(context, build_components(context, webhooks)), on_close=[webhooks.aclose])


def _on_gateway(context: GatewayContext) -> Contribution:
    limits = context.config.limits
    api = GatewaySubscriptions(context.control, limits.proposal_timeout_s + TIMEOUT_MARGIN_S)
    return Contribution(
        http=[partial(http_routes, JsonHandler(api), context.rng)],
        rpc_handlers=SubscriptionsServicer(api, context.base_url).handlers(),
    )


FEATURE = Feature(on_node=_on_node, on_gateway=_on_gateway, grpc_services=[SERVICE])
