"""The composition root of a cluster node."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import SystemRandom

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.common.threads import DISK_TIMEOUT_S, BlockingRunner, run_store_call
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.server import SHUTDOWN_GRACE_S
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.extensions import HttpRoutes
from durable_streams_cluster.http_api.openapi.general import describe_ops
from durable_streams_cluster.http_api.tracing import TracedApp
from durable_streams_cluster.http_server.server import HttpServer, connection_collector
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.routing.directory_cache import DirectoryFile
from durable_streams_cluster.routing.peer_link import PeerLinkDialer
from durable_streams_cluster.server import open_store
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.leader_check import QUORUM_LOSS_HINT
from durable_streams_cluster.server.open_store import CorruptStore, NodeStorage
from durable_streams_cluster.server.readiness import Readiness, build_ops_server
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.server.services import NodeServices, close_store
from durable_streams_cluster.server.sharding import Peering
from durable_streams_cluster.storage import quarantine
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.telemetry import logs
from durable_streams_cluster.telemetry.health import verbose_report
from durable_streams_cluster.telemetry.metrics import GcPauseMonitor, Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.telemetry.tracing import create_span_factory
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.peers import TcpTransport, TransportHandlers
from durable_streams_cluster.transport.rpc_client import PeerRpcClient

log = logging.getLogger(__name__)

RESTART_HINT = (
    "Next step: restart this node, and it will copy all data from the other members. Never restore a copy of a data "
    "directory while the rest of its cluster has moved on"
)
"""Advice for a member that detects corruption while it runs. It replaces the store's single-node advice."""


async def run_node(config: Config, stopping: asyncio.Event, on_ready: Callable[[Addresses], None]) -> None:
    """Run a node until ``stopping`` is set, then drain it.

    Args:
        config: The node's configuration.
        stopping: Set by a signal handler.
        on_ready: Called once, with the bound addresses, when the node serves requests.

    Raises:
        ConfigError: An address is in use, a configured file is invalid, or the deployment refuses the shard.
        StorageError: The store failed to open, or failed later. Writes in flight may or may not be stored.
        DiskUnresponsive: The store could not be closed; see ``close_store``.
    """
    metrics = Metrics()
    security = Security(
        config.auth_file, config.tls, config.peer_tls, clock=SystemClock(), supervisor=Supervisor(metrics)
    )
    security.log_date_errors()
    node = await open_node(config, security, metrics)
    try:
        # Startup may wait indefinitely for a quorum, so it has to be interruptible.
        await node.wait(stopping, asyncio.create_task(node.start(on_ready), name="start"))
    except CorruptData as corruption:
        if config.in_memory:
            raise
        if await run_store_call(open_store.mark_corrupt, config, corruption, has_peers=node.has_peers) is None:
            raise
        raise CorruptData(f"{corruption.diagnosis}. {RESTART_HINT}") from corruption
    finally:
        await node.stop()


async def open_node(config: Config, security: Security, metrics: Metrics) -> Node:
    """Open the store and build a node on it. If the store is corrupt, build a node that rejoins its cluster."""
    if config.in_memory:
        return Node(open_store.open_in_memory(config), security=security, metrics=metrics)
    storage: NodeStorage[Kv | CorruptStore]
    try:
        storage = await run_store_call(open_store.open_directory, config)
    except CorruptData as corruption:
        previous = await run_store_call(open_store.mark_corrupt, config, corruption)
        if previous is None:
            raise
        log.critical("store is corrupt and needs repair", extra={"fields": {"error": corruption.diagnosis}})
        await run_store_call(open_store.check_repairable, config, previous, corruption)
        identity = StoredIdentity(previous.node, SystemRandom().getrandbits(63) or 1)
        store = CorruptStore(previous, corruption.diagnosis)
        storage = NodeStorage(config, identity, IdentityFile(Path(config.data_dir)), store)
    return Node(storage, security=security, metrics=metrics)


class Node:
    """The listeners and the lifecycle of a node.

    The ops, gRPC and peer listeners are built here and respond before the node has joined a cluster. Their handlers are
    in ``NodeCore``, and everything else is in ``NodeServices``.

    Args:
        storage: The node's store and identity. A corrupt store is replaced with an empty one after the node has
            rejoined its previous cluster under its previous name.
        security: Its authenticator and certificates.
        metrics: Its metrics.
    """

    def __init__(self, storage: NodeStorage[Kv | CorruptStore], *, security: Security, metrics: Metrics) -> None:
        config = self._config = storage.config
        self._security = security
        self._stored_identity = storage.stored_identity
        self._store = storage.kv
        environment = Environment()
        self._failed = asyncio.Event()
        self._failure: BaseException | None = None
        self._security_task: asyncio.Task[None] | None = None
        self._services: NodeServices[HttpServer] | None = None
        self._span_factory = create_span_factory(enabled=config.traces)
        self._metrics = metrics
        self._metrics.shard = config.shard if config.shards > 1 else None
        security.register_metrics(self._metrics)
        self._gc_monitor = GcPauseMonitor(environment.clock.monotonic_ns, self._metrics.gc_pause_seconds)

        self._core: NodeCore = NodeCore(
            config=config,
            environment=environment,
            authenticator=security.authenticator,
            metrics=metrics,
            readiness=Readiness({"cluster": self._check_cluster}),
            span_factory=self._span_factory,
            create_peers=partial(self._create_peer_endpoint, storage.file) if storage.file is not None else None,
            standalone_reason="an in-memory node (--in-memory) cannot have peers",
            diagnostics={
                "settings.toml": config.values.to_toml,
                "ready.txt": lambda: verbose_report(self._core.readiness.checks),
                "metrics.txt": lambda: self._metrics.render().decode(),
                "log.txt": logs.recent_lines,
            },
        )
        self._peers = self._core.peers
        self._grpc = self._core.build_grpc_server(security.client_certificates)
        self._ops = build_ops_server(
            config.listen.ops,
            hosts=config.allowed_hosts,
            always_checks_host=config.always_checks_host_on(config.listen.ops),
            readiness=self._core.readiness,
            metrics=self._metrics,
            limits=config.limits,
            certificates=security.ops_certificates,
        )

    async def start(self, on_ready: Callable[[Addresses], None]) -> None:
        """Start the listeners, bootstrap or join a cluster, and then serve it."""
        self._gc_monitor.start()
        self._security_task = asyncio.create_task(self._security.watch(Supervisor(self._metrics)), name="security")
        await self._ops.start()
        await self._grpc.start()
        peering = None
        if self._peers is not None:
            dialer = partial(PeerLinkDialer, limits=PeerLimits(), certificates=self._security.peer_certificates)
            peering = Peering(self._peers, await self._join(), dialer, DirectoryFile(Path(self._config.data_dir)))
            self._stored_identity = peering.joined.stored_identity
        kv = await self._create_store() if isinstance(self._store, CorruptStore) else self._store

        services = self._services = NodeServices(
            core=self._core,
            config=self._config,
            kv=kv,
            stored_identity=self._stored_identity,
            peering=peering,
            client_address=str(Address(self._config.advertise, self._grpc.port)),
            http_extensions=[lambda _: HttpRoutes(description=describe_ops(self._ops.port))],
            create_frontend=self._create_http_server,
            streams_url=self._streams_url,
            on_fatal=self._fail,
        )
        await services.start()

        listen = self._config.listen
        on_ready(
            Addresses(
                http=Address(listen.http.host, services.frontend.port),
                grpc=Address(listen.grpc.host, self._grpc.port),
                peer=Address(listen.peer.host, self._peers.transport.port) if self._peers is not None else None,
                ops=Address(listen.ops.host, self._ops.port),
            )
        )

    @property
    def has_peers(self) -> bool:
        """Whether the node is connected to any peer or is dialing one."""
        return self._peers is not None and bool(self._peers.transport.addresses)

    async def wait(self, stopping: asyncio.Event, starting: asyncio.Task[None]) -> None:
        """Return when ``stopping`` is set. Raise the error if the node fails to start, or fails later."""
        waiters = [asyncio.create_task(stopping.wait()), asyncio.create_task(self._failed.wait())]
        done, _ = await asyncio.wait([*waiters, starting], return_when=asyncio.FIRST_COMPLETED)
        if starting in done and starting.exception() is None:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        for waiter in waiters:
            waiter.cancel()
        if self._failure is not None:
            starting.cancel()
            raise self._failure
        if starting.done():
            starting.result()
        else:
            starting.cancel()

    async def stop(self) -> None:
        """Report not ready, drain, and close the listeners and the store. Raises DiskUnresponsive."""
        self._core.readiness.draining = True
        self._gc_monitor.stop()
        if self._security_task is not None:
            self._security_task.cancel()
        self._grpc.health.poll()
        if self._services is not None:
            await self._services.drain()
        await self._ops.stop()
        await self._grpc.stop(SHUTDOWN_GRACE_S)
        if self._peers is not None:
            await self._peers.stop()
        kv = None if isinstance(self._store, CorruptStore) else self._store
        await close_store(self._services, kv)

    def _fail(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._failed.set()

    async def _join(self) -> JoinResult:
        """Bootstrap or join a cluster. With a corrupt store, rejoin the previous cluster and quarantine the store."""
        if not isinstance(self._store, CorruptStore):
            return await self._core.join()
        directory = Path(self._config.data_dir)
        lock = await run_store_call(DataDir.lock, directory)
        try:
            joined = await self._core.join(self._store.identity)
            quarantined = await run_store_call(quarantine.move_aside, directory)
        finally:
            lock.close()
        log.warning(
            "quarantined the corrupt store; it can be deleted once this node is a voter again",
            extra={"fields": {"path": str(quarantined)}},
        )
        return joined

    async def _create_store(self) -> Kv:
        """Create an empty store in place of the quarantined one."""
        self._config, kv = await run_store_call(open_store.open_store, self._config)
        self._store = kv
        await run_store_call(open_store.write_instance_id, kv, self._stored_identity)
        return kv

    def _create_peer_endpoint(self, file: IdentityFile, manager: WriteOnce[MembershipManager]) -> PeerEndpoint:
        certificates = self._security.peer_certificates
        writes = BlockingRunner("writing the identity file", DISK_TIMEOUT_S)

        def create_transport(identity: PeerIdentity, handlers: TransportHandlers) -> TcpTransport:
            listen = self._config.listen.peer
            return TcpTransport(identity, listen, handlers, metrics=self._metrics, certificates=certificates)

        return PeerEndpoint(
            stored_identity=self._stored_identity,
            advertise_host=self._config.advertise,
            persist=lambda stored_identity: writes.run(file.write, stored_identity),
            rpc=PeerRpcClient(PeerLimits(), certificates),
            create_transport=create_transport,
            manager=manager,
        )

    def _create_http_server(self, app: HttpApp) -> HttpServer:
        config = self._config
        server = HttpServer(
            app if self._span_factory is None else TracedApp(app, self._span_factory),
            config.listen.http.host,
            config.listen.http.port,
            config.limits,
            budget=app.budget,
            origins=config.origins,
            hosts=config.allowed_hosts,
            always_checks_host=config.always_checks_host_on(config.listen.http),
            metrics=self._metrics,
            unauthenticated=self._security.unauthenticated_limits(config.limits),
            reuse_port=config.listen.shared_grpc is not None,
            tls=self._security.client_certificates,
        )
        self._metrics.register(connection_collector(server, self._ops))
        return server

    def _streams_url(self, http: HttpServer) -> str:
        scheme = "http" if self._config.tls is None else "https"
        origin = self._config.public_url or f"{scheme}://{Address(self._config.advertise, http.port)}"
        return origin.rstrip("/") + paths.PREFIX[:-1].decode()

    def _check_cluster(self) -> tuple[bool, str]:
        services = self._services
        if services is None:
            wait_reason = self._peers.wait_reason if self._peers is not None else "starting"
            if isinstance(self._store, CorruptStore):
                text = f"waiting to rejoin the cluster ({wait_reason}) because the store is corrupt"
                return False, f"{text}: {self._store.reason}. {QUORUM_LOSS_HINT}"
            return False, wait_reason
        conflict = services.membership.cluster_conflict if services.membership is not None else ""
        problem = services.driver.status().removal_notice or conflict
        return not problem, problem or self._stored_identity.cluster
