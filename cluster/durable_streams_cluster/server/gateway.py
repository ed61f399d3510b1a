"""The composition root of a standalone gateway.

A gateway has no replica. It holds only requests in flight and the newest pages of the streams that are being followed.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from random import SystemRandom

from durable_streams_client import tokens
from durable_streams_client.errors import (
    AuthenticationError,
    DurableStreamError,
    OverloadedError,
    PermissionDeniedError,
)
from durable_streams_client.transport.base import Transport
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.tls import Tls
from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.features.interface import GatewayContext
from durable_streams_cluster.gateway.broadcast import SharedWords
from durable_streams_cluster.gateway.remote import RemoteStreams
from durable_streams_cluster.http_api.app import GatewayApp
from durable_streams_cluster.http_api.tracing import Traced
from durable_streams_cluster.http_server.server import HttpServer, connection_collector
from durable_streams_cluster.server.features import build_gateway_features
from durable_streams_cluster.server.readiness import Readiness, build_ops_server
from durable_streams_cluster.server.security import Reloader, Security
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.tracing import traces

log = logging.getLogger(__name__)

LOOK_S = 1.0
"""How often the cluster is asked whether it answers."""
PATIENCE_S = 3.0
"""How long it may take. A cluster that elects a leader takes less."""
UNSERVED_S = 10.0
"""A start that waits so long for a node says what it takes, in the log."""

CANCEL_S = 1.0
"""Time for background tasks to end after they are cancelled."""
TOKEN_S = 3600.0
"""For so long one of its own tokens holds."""
LAST_S = 3.0
"""So long before the time to drain is up, what still waits for the cluster is told so. Cut off without an answer, who
appends would do it again."""


async def run_gateway(
    config: GatewayConfig, stopping: asyncio.Event, on_ready: Callable[[Addresses], None], *, shares_port: bool = False
) -> None:
    """Run a gateway until ``stopping`` is set, then drain it.

    Args:
        config: Everything it is told.
        stopping: Set by a signal.
        on_ready: Called once, with the real addresses, when requests are answered.
        shares_port: Other processes listen at the same address.

    Raises:
        ConfigError: an address is in use; or a file of the settings cannot be used.
    """
    clock = SystemClock()
    security = Security(config.auth_file, config.tls, clock=clock)
    token = config.token or (OwnToken(security, clock) if security.signing_key is not None else None)
    try:
        transport = GrpcTransport(config.target, token, _to_nodes(config), waits_for_room=False)
    except OSError as error:
        raise ConfigError(f"target-ca: {error}") from None
    gateway = Gateway(config=config, security=security, transport=transport, clock=clock, shares_port=shares_port)
    starting = asyncio.create_task(gateway.start(on_ready), name="start")
    stopped = asyncio.create_task(stopping.wait(), name="stopping")
    try:
        await asyncio.wait({starting, stopped}, return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
        await stopped
    finally:
        starting.cancel()
        stopped.cancel()
        await gateway.stop()


def _to_nodes(config: GatewayConfig) -> Tls | None:
    """How the nodes are spoken with: to those that ask for a certificate, this gateway shows the one it has."""
    if config.target_ca is None:
        return None
    own = config.tls
    return Tls(config.target_ca, *((own.certificate, own.key) if own is not None else ()))


def _renewing(transport: GrpcTransport) -> Reloader:
    """Takes over what changes of these files; what is wrong with them is said once."""
    said = ""

    async def look() -> None:
        nonlocal said
        problem = ""
        try:
            await transport.renew()
        except OSError as error:
            problem = f"{error.strerror or error}{f': {error.filename}' if error.filename else ''}"
        if problem and problem != said:
            log.error("target-ca: %s; what was there before goes on to count", problem)
        said = problem

    return look


class OwnToken:
    """Who this gateway is to nodes with the same auth-file: signed by itself, and again before it ends."""

    def __init__(self, security: Security, clock: Clock) -> None:
        self._security = security
        self._clock = clock
        self._token = ""
        self._key: str | None = None
        self._since_ms = 0

    def __call__(self) -> str:
        """The one that holds now. When the file has no key any more, that is the last one."""
        key, now_ms = self._security.signing_key, self._clock.steady_ms()
        if key is not None and (key != self._key or now_ms - self._since_ms > TOKEN_S * 1000 / 2):
            self._token = tokens.mint(key, allow=["all:*", "all:__ds/"], subject="gateway", ttl_s=TOKEN_S)
            self._key, self._since_ms = key, now_ms
        return self._token


class Gateway:
    """The listeners and the lifecycle of a gateway."""

    def __init__(
        self,
        *,
        config: GatewayConfig,
        security: Security,
        transport: GrpcTransport,
        clock: Clock,
        shares_port: bool = False,
    ) -> None:
        """``transport`` is closed at the end."""
        limits = config.limits
        self._config = config
        self._transport = transport
        self._reach = Reach(transport, ", ".join(config.target))
        self.metrics = Metrics()
        streams = self.streams = RemoteStreams(transport, limits)
        self._security = security
        self.metrics.register(security.collect_metrics)
        words = self._words = SharedWords(transport)
        features = self._features = build_gateway_features(
            GatewayContext(
                config=config,
                transport=transport,
                streams=streams,
                clock=clock,
                rng=SystemRandom(),
                metrics=self.metrics,
                publish=words.say,
            )
        )
        app = self.app = GatewayApp(
            streams=streams,
            authenticator=security.guard,
            budget=ResponseBudget(limits),
            limits=limits,
            clock=clock,
            rng=SystemRandom(),
            metrics=self.metrics,
            public_url=config.public_url,
            extensions=features.http,
        )
        spans = traces(wanted=config.traces)
        served = app if spans is None else Traced(app, spans)
        http = self.http = HttpServer(
            served,
            config.http.host,
            config.http.port,
            limits,
            budget=app.budget,
            origins=config.origins,
            reuse_port=shares_port,
            tls=security.clients,
        )
        self._readiness = Readiness({"cluster": self._reach.check})
        self.ops = build_ops_server(
            config.ops, readiness=self._readiness, metrics=self.metrics, limits=limits, certificates=security.operators
        )
        self.metrics.register(connection_collector(http, self.ops))
        self.metrics.register(streams.collect_metrics)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, on_ready: Callable[[Addresses], None]) -> None:
        """Listen, and call back when the cluster answers; until then requests are told that it does not."""
        await self.ops.start()
        await self.http.start()
        self._tasks.append(asyncio.create_task(self._reach.run(), name="reach"))
        self._tasks.append(
            asyncio.create_task(self._security.watch(reloaders=[_renewing(self._transport)]), name="security")
        )
        self._tasks.append(asyncio.create_task(self._words.run(self._features.deliver), name="words"))
        self._tasks += [asyncio.create_task(task(), name=task.__qualname__) for task in self._features.tasks]
        try:
            async with asyncio.timeout(UNSERVED_S):
                await self._reach.found.wait()
        except TimeoutError:
            log.warning("nothing is served yet: %s", self._reach.check()[1])
            await self._reach.found.wait()
        http, ops = (Address(server.host, server.port) for server in (self.http, self.ops))
        on_ready(Addresses(http=http, ops=ops))

    async def stop(self) -> None:
        """Not ready; live reads end with a control event; what is in flight is finished; then all is closed."""
        self._readiness.draining = True
        limit_s = self._config.limits.drain_timeout_s
        answers_s = max(limit_s - LAST_S, limit_s / 2)
        draining = asyncio.ensure_future(self.http.drain(limit_s))
        await asyncio.sleep(0)  # As ``NodeServices.drain``: the port is closed before live reads end.
        self.app.drain()
        await asyncio.wait([draining, asyncio.ensure_future(self._features.drain(answers_s))], timeout=answers_s)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            # Wait before closing the transport: it reports a cancelled call as an error once it is closed, and the task
            # would then continue.
            await asyncio.wait(self._tasks, timeout=CANCEL_S)
        await self._features.aclose()
        await self.streams.aclose()
        await self._transport.aclose()
        await draining
        await self.ops.stop()


@dataclass(slots=True)
class _Seen:
    reached: bool
    words: str


class Reach:
    """Whether the cluster answers. A gateway that nobody writes through would not know."""

    def __init__(self, transport: Transport, target: str) -> None:
        """``target``: what was dialed, for people."""
        self._transport = transport
        self._target = target
        self._seen = _Seen(False, f"no node has answered yet; asked: {target}")
        self.found = asyncio.Event()
        """It answered once."""

    def check(self) -> tuple[bool, str]:
        """See ``health.Check``."""
        return self._seen.reached, self._seen.words

    async def run(self) -> None:
        """Reloader, again and again."""
        while True:
            await self.look()
            await asyncio.sleep(LOOK_S)

    async def look(self) -> None:
        """Ask for what only a cluster with a leader answers."""
        try:
            await self._transport.list_streams("", "", 1, PATIENCE_S)
        except (PermissionDeniedError, OverloadedError):
            pass  # It answers: this token may do other things, or it has much to do.
        except AuthenticationError as error:
            words = "the cluster does not take this gateway's token (DURABLE_STREAMS_TOKEN, or the auth-file)"
            self._seen = _Seen(False, f"{words}: {error}")
            return
        except DurableStreamError as error:
            advice = "start a node there (durable-streams serve), or give --target its --grpc address"
            self._seen = _Seen(False, f"{error}. Next step: {advice}")
            return
        except Exception as error:  # This goes on for as long as the gateway.
            log.exception("the cluster could not be looked at")
            self._seen = _Seen(False, f"this gateway failed: {error}")
            return
        self._seen = _Seen(True, f"answers at {self._target}")
        self.found.set()
