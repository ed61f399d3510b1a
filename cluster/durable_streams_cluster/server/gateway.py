"""The composition root of a standalone gateway.

A gateway has no replica. It holds only requests in flight and the newest pages of the streams that are being followed.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import SystemRandom

from durable_streams_client import tokens
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.grpc.writer import current_traceparent
from durable_streams_cluster.admin.traffic import TrafficSampler
from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.limits import GrpcLimits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.features.interface import GatewayContext
from durable_streams_cluster.gateway.admin import RemoteAdmin
from durable_streams_cluster.gateway.control import ControlClient
from durable_streams_cluster.gateway.dialer import GrpcLinkDialer
from durable_streams_cluster.gateway.shards import ShardConnections
from durable_streams_cluster.gateway.target_tls import TargetTlsReloader
from durable_streams_cluster.gateway.topology import GatewayTopology, TopologyWatcher
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.server import SHUTDOWN_GRACE_S, GrpcServer
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.admin.routes import build_admin_routes
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.extensions import HttpRoutes
from durable_streams_cluster.http_api.foreign_pages import ForeignPageGuard
from durable_streams_cluster.http_api.openapi.general import describe_ops
from durable_streams_cluster.http_api.tracing import TracedApp
from durable_streams_cluster.http_api.whoami import build_whoami_routes
from durable_streams_cluster.http_server.server import HttpServer, connection_collector
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.messages import ANY_SHARD
from durable_streams_cluster.server.features import GRPC_SERVICES, build_gateway_features
from durable_streams_cluster.server.preflight import load_target_tls
from durable_streams_cluster.server.readiness import Readiness, build_ops_server
from durable_streams_cluster.server.security import Reloader, Security
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor, Task
from durable_streams_cluster.telemetry.tracing import create_span_factory
from durable_streams_cluster.transport.broadcast import Broadcaster
from durable_streams_proto.scopes import GATEWAY_SUBJECT
from durable_streams_proto.v1.streams_pb2 import TopologyResponse

log = logging.getLogger(__name__)

TOPOLOGY_WAIT_S = 5.0
"""Time that the gateway waits for the topology at startup before it opens its HTTP port anyway."""
SLOW_START_S = 10.0
"""Time that the gateway waits for the cluster at startup before it logs a warning with the reason."""

CANCEL_TIMEOUT_S = 1.0
"""Time for background tasks to end after they are cancelled."""
TOKEN_TTL_S = 3600.0
"""Lifetime of the tokens that the gateway signs for itself."""
FINAL_REPLY_S = 3.0
"""Time before the drain deadline at which requests that are still waiting for the cluster receive an error.

If its connection closed without a response, a client might repeat an append that was already stored.
"""


async def run_gateway(
    config: GatewayConfig,
    stopping: asyncio.Event,
    on_ready: Callable[[Addresses, str], None],
    *,
    reuse_port: bool = False,
    deployment: str = "",
) -> None:
    """Run a gateway until ``stopping`` is set, then drain it.

    Args:
        config: The gateway's configuration.
        stopping: Set by a signal handler.
        on_ready: Called once, with the bound addresses and the deployment ID, when the gateway serves requests.
        reuse_port: Whether other worker processes listen on the same address.
        deployment: The ID of the only deployment to serve. If empty, the gateway pins the first one that answers.

    Raises:
        ConfigError: An address is in use, or a configured file is invalid.
    """
    clock = SystemClock()
    metrics = Metrics()
    security = Security(
        config.auth_file, config.tls, clock=clock, supervisor=Supervisor(metrics), serves_grpc=config.grpc is not None
    )
    security.log_date_errors()
    token = config.token or (GatewayTokenProvider(security, clock) if security.signing_key is not None else None)
    transport = GrpcTransport(config.target, token, load_target_tls(config), reloads_tls=False)
    transport.pin.accept(deployment)
    gateway = Gateway(
        config=config, security=security, metrics=metrics, transport=transport, clock=clock, reuse_port=reuse_port
    )
    starting = asyncio.create_task(
        gateway.start(lambda addresses: on_ready(addresses, transport.pin.deployment)), name="start"
    )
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


class GatewayTokenProvider:
    """Provider of the gateway's own token, for nodes that share its auth file.

    The gateway signs a new token when half of the lifetime has passed or the signing key changes. It measures the age
    on the wall clock, as the nodes do, because the monotonic clock stops while the machine is suspended. It also
    replaces a token whose issue time is in the future because the clock was set back.
    """

    def __init__(self, security: Security, clock: Clock) -> None:
        self._security = security
        self._clock = clock
        self._token = ""
        self._key: str | None = None
        self._issued_at_ms = 0

    def __call__(self) -> str:
        """Return the current token. If the auth file no longer has a signing key, return the last token."""
        key = self._security.signing_key
        now_ms = self._clock.wall_ms()
        age_s = (now_ms - self._issued_at_ms) / 1000
        is_fresh = 0 <= age_s <= TOKEN_TTL_S / 2
        if key is not None and (key != self._key or not is_fresh):
            self._token = tokens.mint(
                key, all=["*", "__ds/"], allow=["admin"], subject=GATEWAY_SUBJECT, ttl_s=TOKEN_TTL_S
            )
            self._key = key
            self._issued_at_ms = now_ms
        return self._token


class Gateway:
    """The listeners and the lifecycle of a gateway."""

    def __init__(
        self,
        *,
        config: GatewayConfig,
        security: Security,
        metrics: Metrics,
        transport: GrpcTransport,
        clock: Clock,
        reuse_port: bool = False,
    ) -> None:
        """Build the gateway. It takes ownership of ``transport`` and closes it in :meth:`stop`."""
        limits = config.limits
        self._config = config
        self._transport = transport
        self.metrics = metrics
        self._supervisor = Supervisor(self.metrics)
        self._security = security
        security.register_metrics(metrics)
        self._topology = TopologyWatcher(config.target, transport.watch_topology)
        self._dialer = GrpcLinkDialer(transport, self._topology)
        traceparent = current_traceparent if config.traces else None
        self._shards = ShardConnections(self._topology, self._dialer, limits, metrics, traceparent)
        streams = self.streams = self._shards.router
        self._topology.on_report.append(self._on_topology)
        broadcaster = self._broadcaster = Broadcaster(None)
        control = self._control = ControlClient(
            self._topology.all_members, partial(self._dialer, ANY_SHARD), limits, metrics
        )
        self._has_topology = asyncio.Event()
        features = self._features = build_gateway_features(
            GatewayContext(
                config=config,
                control=control,
                authenticator=security.authenticator,
                streams=streams,
                clock=clock,
                rng=SystemRandom(),
                metrics=self.metrics,
                supervisor=self._supervisor,
                publish=partial(broadcaster.publish, self),
                base_url=self._streams_url,
            )
        )
        broadcaster.subscribe(self, features.deliver)
        admin = RemoteAdmin(control, transport, self._topology)
        admin_routes = partial(
            build_admin_routes,
            admin=admin,
            public_url=config.public_url,
            gateway_traffic=TrafficSampler(metrics, clock, SystemRandom().getrandbits(63)).sample,
        )
        app = self.app = HttpApp(
            streams=streams,
            authenticator=security.authenticator,
            budget=ResponseBudget(limits),
            limits=limits,
            clock=clock,
            rng=SystemRandom(),
            metrics=self.metrics,
            public_url=config.public_url,
            page_guard=ForeignPageGuard(config.origins, config.public_url, opens_streams=config.lists_any_origin),
            cache_all_pages=config.cache_all_pages,
            deployment=lambda: self._topology.pinned_id,
            extensions=[
                *features.http,
                partial(build_whoami_routes, server_kind="gateway"),
                admin_routes,
                lambda _: HttpRoutes(description=describe_ops(config.ops.port)),
            ],
        )
        span_factory = create_span_factory(enabled=config.traces)
        asgi_app = app if span_factory is None else TracedApp(app, span_factory)
        http = self.http = HttpServer(
            asgi_app,
            config.http.host,
            config.http.port,
            limits,
            budget=app.budget,
            origins=config.origins,
            hosts=config.allowed_hosts,
            always_checks_host=config.always_checks_host_on(config.http),
            metrics=self.metrics,
            unauthenticated=security.unauthenticated_limits(limits),
            reuse_port=reuse_port,
            tls=security.client_certificates,
        )
        self._readiness = Readiness({"cluster": self._shards.check})
        self._grpc_backend = WriteOnce[StreamsBackend]()
        self._feature_handlers = WriteOnce[RpcHandlers]()
        self._grpc_handlers = StreamsHandlers(
            backend=self._grpc_backend,
            budget=app.budget,
            limits=limits,
            clock=clock,
            metrics=metrics,
            span_factory=span_factory,
        )
        self.grpc: GrpcServer | None = None
        if config.grpc is not None:
            self.grpc = GrpcServer(
                config.grpc,
                authenticator=security.authenticator,
                certificates=security.client_certificates,
                streams=self._grpc_handlers,
                admin=None,
                gateway_admin=admin,
                feature_services=GRPC_SERVICES,
                feature_handlers=self._feature_handlers,
                is_ready=self._readiness.is_ready,
                limits=GrpcLimits.from_limits(limits),
                metrics=metrics,
                reuse_port=reuse_port,
            )
        self.ops = build_ops_server(
            config.ops,
            hosts=config.allowed_hosts,
            always_checks_host=config.always_checks_host_on(config.ops),
            readiness=self._readiness,
            metrics=self.metrics,
            limits=limits,
            certificates=security.ops_certificates,
        )
        self.metrics.register(connection_collector(http, self.ops))
        self.metrics.register(self._shards.collect_metrics)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, on_ready: Callable[[Addresses], None]) -> None:
        """Start the listeners and call ``on_ready`` once any shard responds."""
        await self.ops.start()
        grpc = self._config.grpc
        if grpc is not None and self.grpc is not None:
            await self.grpc.start()
            grpc = Address(grpc.host, self.grpc.port)
        tasks: dict[str, Task] = {
            "topology": self._topology.run,
            "shard-links": self._shards.run,
            "file-reload": partial(self._security.watch, self._supervisor, reloaders=self._build_reloaders()),
            "broadcast": self._exchange_broadcasts,
            **self._features.tasks,
        }
        self._tasks = [asyncio.create_task(self._supervisor.run(name, task), name=name) for name, task in tasks.items()]
        # Requests that arrive before the shard count is known fail with 503, which some official clients do not retry.
        # While the port is closed, a reverse proxy sends them to another gateway.
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_topology.wait(), TOPOLOGY_WAIT_S)
        await self.http.start()
        try:
            async with asyncio.timeout(SLOW_START_S):
                await self._shards.first_connection.wait()
        except TimeoutError:
            log.warning("not serving requests yet", extra={"fields": {"reason": self._shards.check()[1]}})
            await self._shards.first_connection.wait()
        http, ops = (Address(server.host, server.port) for server in (self.http, self.ops))
        on_ready(Addresses(http=http, grpc=grpc, ops=ops))

    def _build_reloaders(self) -> list[Reloader]:
        ca_path = self._config.target_ca
        if ca_path is None:
            return []
        reloader = TargetTlsReloader(ca_path, self._security.client_certificates, self._transport.replace_tls)
        return [reloader.reload]

    def _streams_url(self) -> str:
        public_url = self._config.public_url
        return "" if public_url is None else public_url.rstrip("/") + paths.PREFIX[:-1].decode()

    async def _exchange_broadcasts(self) -> None:
        await self._has_topology.wait()  # An earlier attempt to dial would fail, and delay the next one.
        await self._control.exchange_broadcasts(self._broadcaster)

    def _on_topology(self, _: TopologyResponse) -> None:
        self._has_topology.set()
        if self._grpc_backend.value is None:
            topology = GatewayTopology(self._topology)
            self._grpc_backend.set(StreamsBackend(streams=self.streams, topology=topology, links=None))
            self._feature_handlers.set(self._features.rpc_handlers)

    async def stop(self) -> None:
        """Report not ready, end live reads with a control event, finish requests in flight, and close everything."""
        self._readiness.draining = True
        drain_timeout_s = self._config.limits.drain_timeout_s
        reply_timeout_s = max(drain_timeout_s - FINAL_REPLY_S, drain_timeout_s / 2)
        draining = asyncio.ensure_future(self.http.drain(drain_timeout_s))
        await asyncio.sleep(0)  # Close the port before ending live reads; see ``NodeServices.drain``.
        self.app.drain()
        self._grpc_handlers.drain()
        listeners: list[asyncio.Future[bool] | asyncio.Future[None]] = [draining]
        if self.grpc is not None:
            listeners.append(asyncio.ensure_future(self.grpc.stop(reply_timeout_s + SHUTDOWN_GRACE_S)))
        await asyncio.wait(
            [*listeners, asyncio.ensure_future(self._features.drain(reply_timeout_s))], timeout=reply_timeout_s
        )
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            # Let the tasks end before closing the transport. A closed transport reports a cancelled call as an ordinary
            # error, so the task would miss its cancellation and keep running.
            await asyncio.wait(self._tasks, timeout=CANCEL_TIMEOUT_S)
        await self._features.aclose()
        await self._shards.aclose()
        await self._control.aclose()
        await self._dialer.aclose()
        await self._transport.aclose()
        await asyncio.gather(*listeners)
        await self.ops.stop()
