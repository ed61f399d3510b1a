"""Builds all that documents take behind a gateway, and ends it."""

from random import Random

from durable_streams_cluster.api.interface import Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.features.yjs.awareness import Presence
from durable_streams_cluster.features.yjs.merge_process import Merger
from durable_streams_cluster.features.yjs.rooms import Rooms
from durable_streams_cluster.features.yjs.routes import YjsApi
from durable_streams_cluster.features.yjs.writer import Writing
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.app import GatewayApp
from durable_streams_cluster.http_api.live import LiveReads
from durable_streams_cluster.telemetry.metrics import Metrics


class Yjs:
    """See the module."""

    def __init__(
        self, app: GatewayApp, streams: Streams, limits: Limits, clock: Clock, rng: Random, metrics: Metrics
    ) -> None:
        """From now on ``app`` serves documents."""
        self.merger, self._checker = Merger(), Merger()
        """Of documents, which may take a second, and of what is written."""
        self.rooms = Rooms(clock)
        live = LiveReads(self.rooms, app.crowd, limits, clock, rng, metrics)
        app.visitors.on_change(live.judge_again)
        presence = Presence(app, streams, self.rooms, live, clock)
        writing = Writing(streams, self._checker, limits, clock)
        app.apis[paths.YJS] = YjsApi(app, streams, writing, presence, app.crowd, limits, clock)

    async def aclose(self) -> None:
        """Nothing is merged any more."""
        await self.merger.aclose()
        await self._checker.aclose()
