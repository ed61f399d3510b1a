"""The feature registry: the only place outside ``features`` that names a feature."""

import asyncio
import pkgutil
from collections.abc import Iterable

from durable_streams_cluster.features.interface import Contribution, Feature, GatewayContext

_REGISTERED: tuple[str, ...] = (
    "durable_streams_cluster.features.console.wiring:FEATURE",
    "durable_streams_cluster.features.proxy.wiring:FEATURE",
    "durable_streams_cluster.features.revocation.wiring:FEATURE",
    "durable_streams_cluster.features.state.wiring:FEATURE",
    "durable_streams_cluster.features.subscriptions.wiring:FEATURE",
    "durable_streams_cluster.features.yjs.wiring:FEATURE",
)

FEATURES: tuple[Feature, ...] = tuple(map(pkgutil.resolve_name, _REGISTERED))
GRPC_SERVICES = tuple(service for feature in FEATURES for service in feature.grpc_services)


class FeatureSet:
    """The combined contributions of all features to one process. See ``Contribution`` for the attributes."""

    def __init__(self, contributions: Iterable[Contribution]) -> None:
        parts = self._parts = tuple(contributions)
        self.http = [extension for part in parts for extension in part.http]
        self.rpc_handlers = {name: handler for part in parts for name, handler in part.rpc_handlers.items()}
        self.control_services = [service for part in parts for service in part.control_services]
        self.tasks = {name: task for part in parts for name, task in part.tasks.items()}
        self.leader_tasks = {name: task for part in parts for name, task in part.leader_tasks.items()}
        self._topics = [topic for part in parts for topic in part.topics.items()]

    def deliver(self, topic: str, payload: bytes) -> None:
        """Pass a broadcast message from another process to the features that subscribe to its topic."""
        for prefix, handler in self._topics:
            if topic.startswith(prefix):
                handler(topic, payload)

    async def drain(self, timeout_s: float) -> None:
        """Let work in flight finish, and abort what is left before ``timeout_s`` has passed."""
        await asyncio.gather(*(drain(timeout_s) for part in self._parts for drain in part.on_drain))

    async def aclose(self) -> None:
        """Release the resources of all features."""
        for part in self._parts:
            for close in part.on_close:
                await close()


def build_gateway_features(context: GatewayContext) -> FeatureSet:
    """Build every registered feature on a standalone gateway."""
    return FeatureSet(feature.on_gateway(context) for feature in FEATURES)
