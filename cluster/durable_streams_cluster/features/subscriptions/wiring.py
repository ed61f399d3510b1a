"""Wiring of the subscriptions feature."""

from functools import partial
from random import Random
from typing import Protocol

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext, NodeContext
from durable_streams_cluster.features.subscriptions import dispatcher
from durable_streams_cluster.features.subscriptions.compactor import Abridging
from durable_streams_cluster.features.subscriptions.handlers import LocalSubscriptions
from durable_streams_cluster.features.subscriptions.index import Subscribed
from durable_streams_cluster.features.subscriptions.remote import RemoteSubscriptions
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, SubscriptionRoutes
from durable_streams_cluster.features.subscriptions.service import Subscriptions
from durable_streams_cluster.features.subscriptions.servicer import SERVICE, SubscriptionsServicer
from durable_streams_cluster.features.subscriptions.signing import Keyring
from durable_streams_cluster.features.subscriptions.webhooks import Webhooks
from durable_streams_cluster.gateway.remote import LATER_S
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.extensions import Gateway, HttpRoutes
from durable_streams_cluster.service.background import Task
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.telemetry.metrics import Metrics


class Hooks(dispatcher.Hooks, Protocol):
    """A webhook sender that also checks URLs against an allowlist."""

    def may_ask(self, url: str) -> bool:
        """Return whether webhooks may be sent to a URL."""
        ...


class Subscribing:
    """The subscription components that run on a node."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreams,
        hooks: Hooks,
        limits: Limits,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        public_url: str = "",
    ) -> None:
        """Build the components.

        ``rng`` must be cryptographically secure. ``public_url`` is the configured URL prefix of streams, if any.
        """
        subscribed = self.subscribed = Subscribed(group, streams)
        subscriptions = Subscriptions(group, streams, subscribed, clock, rng, public_url)
        keys = Keyring(streams, clock.wall_ms, rng.randbytes)
        waker = dispatcher.Waking(group, streams, subscriptions, keys, hooks, clock, rng, metrics)
        self.api = LocalSubscriptions(
            service=subscriptions,
            keys=keys,
            is_webhook_allowed=hooks.may_ask,
            max_path_bytes=limits.max_path_bytes,
            clock=clock,
        )
        abridging = Abridging(group, subscribed)
        subscribed.on_change.append(abridging.look)
        self.chores: list[Task] = [subscribed.run, waker.run, abridging.run]
        """Background tasks that run from node startup until they are cancelled."""


def http_routes(handler: JsonHandler, rng: Random, gateway: Gateway) -> HttpRoutes:
    """Build the HTTP API of subscriptions."""
    return HttpRoutes(apis={paths.CONTROL: SubscriptionRoutes(gateway, handler=handler, rng=rng)})


def _on_node(context: NodeContext) -> Contribution:
    config = context.config
    webhooks = Webhooks(config.webhooks)
    url = "" if config.public_url is None else config.public_url + paths.PREFIX[:-1].decode()
    parts = Subscribing(
        context.group, context.streams, webhooks, config.limits, context.clock, context.rng, context.metrics, url
    )
    return Contribution(
        http=[partial(http_routes, JsonHandler(parts.api, config.limits.max_path_bytes), context.rng)],
        rpc_handlers=SubscriptionsServicer(parts.api, context.base_url).handlers(),
        tasks=parts.chores,
        on_close=[webhooks.aclose],
    )


def _on_gateway(context: GatewayContext) -> Contribution:
    limits = context.config.limits
    api = RemoteSubscriptions(context.transport.subscriptions, limits.proposal_timeout_s + LATER_S)
    return Contribution(http=[partial(http_routes, JsonHandler(api, limits.max_path_bytes), context.rng)])


FEATURE = Feature(on_node=_on_node, on_gateway=_on_gateway, grpc_services=[SERVICE])
