"""The composition root: builds every object of a node, starts it, and drains it."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import SystemRandom

from durable_streams_cluster.admin.checkpoint import Copies
from durable_streams_cluster.admin.service import Operating
from durable_streams_cluster.admin.status import Reports, Standing
from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.deferred import Deferred
from durable_streams_cluster.common.errors import CorruptData, DiskHangs
from durable_streams_cluster.common.limits import OPS_CONNECTIONS, GrpcLimits, PeerLimits
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.server import GrpcServer
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.tracing import Traced
from durable_streams_cluster.http_server.server import HttpServer, connection_collector
from durable_streams_cluster.membership.manager import Belonging
from durable_streams_cluster.membership.topology import Whereabouts
from durable_streams_cluster.server import open_store
from durable_streams_cluster.server.features import GRPC_SERVICES
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.server.services import LOST_FOR_GOOD, Serving
from durable_streams_cluster.storage import quarantine
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.telemetry import logs
from durable_streams_cluster.telemetry.health import HealthApp, failing, shown
from durable_streams_cluster.telemetry.metrics import GcPauseMonitor, Metrics
from durable_streams_cluster.telemetry.tracing import traces
from durable_streams_cluster.transport.broadcast import Spreading
from durable_streams_cluster.transport.handshake import Identity
from durable_streams_cluster.transport.interface import Nowhere
from durable_streams_cluster.transport.peers import Handlers, Peers
from durable_streams_cluster.transport.rpc_client import Contacts

log = logging.getLogger(__name__)

GRACE_S = 1.0
"""Of calls over gRPC, at the end: for their answers to leave."""
START_AGAIN = (
    "Next step: start this node again, and the others give it everything; put no copy of a data directory back while "
    "others of its cluster have gone on"
)
"""To a member that meets damage while it runs. What the store itself advises is for a node that is alone."""


async def run_node(config: Config, stopping: asyncio.Event, on_ready: Callable[[Addresses], None]) -> None:
    """Run a node until ``stopping`` is set, then drain it.

    Args:
        config: Everything it is told.
        stopping: Set by a signal.
        on_ready: Called once, with the real addresses, when requests are served.

    Raises:
        ConfigError: an address is in use; or a file of the settings cannot be used.
        StorageError: the store could not be opened, or failed later; what was in flight may or may not be stored.
        DiskHangs: the store could not be closed: only ``os._exit`` ends the process now, RocksDB's threads hold it.

    """
    security = Security(config.auth_file, config.tls, config.peer_tls, clock=SystemClock())
    if config.in_memory:
        node = Node(config, security, open_store.volatile(config), None, MemoryKv())
    else:
        node = await _on_disk(config, security)
    try:
        # Of several nodes, the first ones wait for a majority: they can be stopped meanwhile.
        starting = asyncio.create_task(node.start(on_ready), name="start")
        await node.until(stopping, starting)
    except CorruptData as damage:
        if config.in_memory:
            raise
        if await asyncio.to_thread(open_store.note_damage, config, damage, others=node.knows_others) is None:
            raise
        raise CorruptData(f"{damage.finding}. {START_AGAIN}") from damage
    finally:
        if not await node.stop():
            raise DiskHangs("the disk does not answer, and the store is left open; what was acknowledged is stored")


async def _on_disk(config: Config, security: Security) -> "Node":
    try:
        opened = await asyncio.to_thread(open_store.open_directory, config)
    except CorruptData as damage:
        former = await asyncio.to_thread(open_store.note_damage, config, damage)
        if former is None:
            raise
        log.critical("this node needs repair: %s", damage.finding)
        await asyncio.to_thread(open_store.check_repair, config, former, damage)
        fresh = StoredIdentity(former.node, SystemRandom().getrandbits(63) or 1)
        return Node(
            config,
            security,
            fresh,
            IdentityFile(Path(config.data_dir)),
            None,
            open_store.Former(former, damage.finding),
        )
    return Node(opened.config, security, opened.stored, opened.file, opened.kv)


class Node:
    """One node."""

    def __init__(
        self,
        config: Config,
        security: Security,
        stored: StoredIdentity,
        file: IdentityFile | None,
        kv: Kv | None,
        former: open_store.Former | None = None,
    ) -> None:
        """A node on a store.

        Args:
            config: Everything it is told.
            security: What it shows of itself, and asks of others.
            stored: Who it is.
            file: Keeps what ``stored`` becomes; None: it is forgotten, and the node stays alone.
            kv: The store; None: what is there cannot be trusted, and an empty one takes its place once this node, under
                the name that it had, is a member anew.
            former: Who the directory was before that, and what is wrong; it asks the same cluster only.

        """
        self._config = config
        self._kv = kv
        self._stored = stored
        self._file = file
        self._former = former
        self._clock = SystemClock()
        self._failed = asyncio.Event()
        self.metrics = Metrics()
        self._security = security
        self._contacts = Contacts(PeerLimits(), security.peers)
        self._traces = traces(wanted=config.traces)
        self._broadcaster = Spreading()
        self._backend = Deferred[StreamsBackend]()
        self._rpc_handlers = Deferred[RpcHandlers]()
        self._calls = StreamsHandlers(
            backend=self._backend,
            broadcaster=self._broadcaster,
            budget=ResponseBudget(config.limits),
            limits=config.limits,
            metrics=self.metrics,
            traces=self._traces,
        )
        self._belonging: Belonging | None = None
        if file is not None:
            self._belonging = Belonging(stored, config.advertise, self._keep, self._contacts, self._links)
        self._ready = {"cluster": self._belongs, "draining": self._not_draining}
        self._operating = Operating(self._belonging)
        self._operating.parts = {
            "settings.toml": config.to_toml,
            "ready.txt": lambda: shown(self._ready),
            "metrics.txt": lambda: self.metrics.render().decode(),
            "log.txt": logs.recent,
        }
        self._clients = GrpcServer(
            config.listen.grpc,
            authenticator=security.guard,
            certificates=security.clients,
            streams=self._calls,
            admin=self._operating,
            feature_services=GRPC_SERVICES,
            feature_handlers=self._rpc_handlers,
            is_ready=lambda: not failing(self._ready),
            limits=GrpcLimits.of(config.limits),
            metrics=self.metrics,
        )
        self.metrics.register(security.collect_metrics)
        few = replace(config.limits, max_connections=OPS_CONNECTIONS)
        health = HealthApp(self._ready, self.metrics)
        ops = config.listen.ops
        self._ops = HttpServer(
            health,
            ops.host,
            ops.port,
            few,
            budget=ResponseBudget(few),
            origins=None,
            name="ops",
            secured=security.operators,
        )
        self._pauses = GcPauseMonitor(self._clock.steady_ns, self.metrics.gc_pause_seconds)
        self._watching: asyncio.Task[None] | None = None
        self._serving: Serving | None = None
        """Once it is known of which cluster this node is."""
        self._draining = False

    async def start(self, on_ready: Callable[[Addresses], None]) -> None:
        """Find out of which cluster this node is, or begin one; then serve it."""
        self._pauses.start()
        self._watching = asyncio.create_task(self._security.watch(), name="security")
        await self._ops.start()
        await self._clients.start()
        clients = str(Address(self._config.advertise, self._clients.port))
        peer: Address | None = None
        if self._belonging is not None:
            self._belonging.clients = clients
            await self._belonging.start()
            await self._be_born(self._belonging)
            peer = Address(self._config.listen.peer.host, self._belonging.peers.port)
        assert self._kv is not None
        serving = self._serving = Serving(
            self._config,
            self._kv,
            self._stored,
            self._clock,
            self.metrics,
            self._calls,
            lambda _: self._failed.set(),
            authenticator=self._security.guard,
            broadcaster=self._broadcaster,
            transport=self._belonging.peers if self._belonging is not None else Nowhere(),
        )
        listen = self._config.listen
        app = serving.app if self._traces is None else Traced(serving.app, self._traces)
        limits, shown_ = self._config.limits, self._security.clients
        http = HttpServer(
            app,
            listen.http.host,
            listen.http.port,
            limits,
            budget=serving.app.budget,
            origins=self._config.origins,
            secured=shown_,
        )
        serving.attach(http)
        self._ready |= serving.checks
        self.metrics.register(connection_collector(http, self._ops))
        asks = self._contacts if self._belonging is not None else None
        reports = Reports(self._stored, serving.driver, self._standing, asks)
        self._operating.attach(reports)
        if isinstance(self._kv, RocksKv):
            self._operating.copies = Copies(Path(self._config.data_dir), self._kv, serving.driver, self._stored)
        if self._belonging is not None:
            self._belonging.attach(serving.driver, reports.own)
        others = self._belonging.peers if self._belonging is not None else None
        topology = Whereabouts(
            self._stored, clients, serving.driver, lambda: others.clients if others is not None else {}
        )

        def streams_url() -> str:
            reached = self._config.public_url or f"http://{Address(self._config.advertise, http.port)}"
            return reached.rstrip("/") + paths.PREFIX[:-1].decode()

        self._backend.resolve(
            StreamsBackend(
                streams=serving.streams,
                topology=topology,
                controls=serving.controls,
                streams_url=streams_url,
            )
        )
        self._rpc_handlers.resolve(serving.rpc_handlers)
        await serving.start()
        grpc, ops = Address(listen.grpc.host, self._clients.port), Address(self._ops.host, self._ops.port)
        on_ready(Addresses(http=Address(http.host, http.port), grpc=grpc, peer=peer, ops=ops))

    async def _be_born(self, belonging: Belonging) -> None:
        initial = {member.node: str(member.peer) for member in self._config.initial_cluster}
        join = [str(each) for each in self._config.join]
        if self._former is None:
            self._stored = await belonging.be_born(initial, join)
            return
        # Where this node is told that others are, too: they may have moved since it last heard of them.
        former = self._former.identity
        others = [address for node, address in initial.items() if node != former.node]
        asked = dict.fromkeys([*others, *join, *(address for _, address in former.others)])
        log.warning(
            "asks %s to take this node into cluster %s anew; until one does, the unusable store is not touched. %s",
            ", ".join(asked),
            former.cluster,
            LOST_FOR_GOOD,
        )
        held = await asyncio.to_thread(DataDir.hold, Path(self._config.data_dir))
        try:
            self._stored = await belonging.be_born({}, list(asked), former.cluster)
            place = await asyncio.to_thread(quarantine.set_aside, Path(self._config.data_dir))
        finally:
            held.close()
        log.warning("the damaged store is in %s; it may be removed once this node is a voter again", place)
        assert self._file is not None
        self._config, kv = await asyncio.to_thread(open_store.open_store, self._config)
        self._kv = kv
        await asyncio.to_thread(open_store.own, kv, self._stored)

    @property
    def knows_others(self) -> bool:
        """Whether there is anybody whom it speaks to, or tries to."""
        return self._belonging is not None and bool(self._belonging.peers.addresses)

    async def until(self, stopping: asyncio.Event, starting: asyncio.Task[None]) -> None:
        """Return when ``stopping`` is set; raise what made the node unable to start or to go on."""
        waits = [asyncio.create_task(stopping.wait()), asyncio.create_task(self._failed.wait())]
        done, _ = await asyncio.wait([*waits, starting], return_when=asyncio.FIRST_COMPLETED)
        if starting in done and starting.exception() is None:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for each in waits:
            each.cancel()
        if self._serving is not None and self._serving.driver.failure is not None:
            starting.cancel()
            raise self._serving.driver.failure
        if starting.done():
            starting.result()
        else:
            starting.cancel()

    async def stop(self) -> bool:
        """Not ready; live reads end with a control event; what is in flight is finished; then all is closed.

        Returns:
            Whether the store is closed; if not, the disk hangs.

        """
        self._draining = True
        self._pauses.stop()
        if self._watching is not None:
            self._watching.cancel()
        self._clients.health.look()
        if self._serving is not None:
            await self._serving.drain()
        await self._ops.stop()
        await self._clients.stop(GRACE_S)
        if self._belonging is not None:
            await self._belonging.stop()
        if self._serving is not None:
            return await asyncio.to_thread(self._serving.driver.close)
        if (kv := self._kv) is not None:
            await asyncio.to_thread(kv.close)
        return True

    def _links(self, identity: Identity, handlers: Handlers) -> Peers:
        spreading = self._broadcaster
        peers = spreading.others = Peers(
            identity,
            self._config.listen.peer,
            {},
            replace(handlers, on_payload=spreading.before(handlers.on_payload)),
            metrics=self.metrics,
            certificates=self._security.peers,
        )
        return peers

    async def _keep(self, stored: StoredIdentity) -> None:
        assert self._file is not None
        await asyncio.to_thread(self._file.write, stored)

    def _belongs(self) -> tuple[bool, str]:
        waits_for = self._belonging.waits_for if self._belonging is not None else ""
        if waits_for and self._former is not None:
            asks = f"asks to be taken in anew ({waits_for}), for its store cannot be used: {self._former.reason}"
            return False, f"{asks}. {LOST_FOR_GOOD}"
        if self._serving is not None and self._serving.driver.status().removal_notice:
            return False, self._serving.driver.status().removal_notice
        waits_for = waits_for or (self._belonging.foreign if self._belonging is not None else "")
        return not waits_for, waits_for or self._stored.cluster

    def _standing(self) -> Standing:
        return Standing(failing(self._ready), self._draining)

    def _not_draining(self) -> tuple[bool, str]:
        return not self._draining, "draining" if self._draining else "serving"
