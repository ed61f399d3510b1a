"""The durable proxy, where there is one (the setting ``proxy.secret``). What it takes is loaded by nobody else."""

import importlib
from random import SystemRandom
from typing import TYPE_CHECKING

from durable_streams_cluster.api.interface import Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.proxy import ProxyConfig

if TYPE_CHECKING:
    from durable_streams_cluster.features.proxy.wiring import Proxy
    from durable_streams_cluster.http_api.app import GatewayApp


def proxy(config: ProxyConfig, app: "GatewayApp", streams: Streams, limits: Limits, clock: Clock) -> "Proxy | None":
    """Serve the proxy behind ``app``, if it is wanted. Whoever gets one has to end it."""
    if not config.secrets:
        return None
    made: Proxy = importlib.import_module("durable_streams_cluster.features.proxy.wiring").Proxy(
        config, app, streams, limits, clock, SystemRandom()
    )
    return made
