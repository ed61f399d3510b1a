"""Builds all that subscriptions take on a node."""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Protocol

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.features.subscriptions import dispatcher
from durable_streams_cluster.features.subscriptions.compactor import Abridging
from durable_streams_cluster.features.subscriptions.handlers import Controlling
from durable_streams_cluster.features.subscriptions.index import Subscribed
from durable_streams_cluster.features.subscriptions.service import Subscriptions
from durable_streams_cluster.features.subscriptions.signing import Keyring
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.telemetry.metrics import Metrics


class Hooks(dispatcher.Hooks, Protocol):
    """See ``webhooks.Webhooks``."""

    def may_ask(self, url: str) -> bool:
        """Whether one may be at this URL."""
        ...


class Subscribing:
    """See the module."""

    def __init__(
        self,
        driver: Driver,
        streams: LocalStreams,
        hooks: Hooks,
        limits: Limits,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        public_url: str = "",
    ) -> None:
        """``rng`` cannot be guessed; ``public_url``: as of ``Subscriptions``."""
        subscribed = self.subscribed = Subscribed(driver, streams)
        subscriptions = Subscriptions(driver, streams, subscribed, clock, rng, public_url)
        keys = Keyring(streams, clock.wall_ms, rng.randbytes)
        waker = dispatcher.Waking(driver, streams, subscriptions, keys, hooks, clock, rng, metrics)
        self.controls = Controlling(subscriptions, keys, hooks.may_ask, limits, clock)
        abridging = Abridging(driver, subscribed)
        subscribed.on_change.append(abridging.look)
        self.chores: list[Callable[[], Awaitable[None]]] = [subscribed.run, waker.run, abridging.run]
        """To be run from the start of the node, each for ever."""
