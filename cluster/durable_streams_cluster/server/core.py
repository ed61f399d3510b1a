"""The parts of a node that exist before it has joined a cluster."""

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from durable_streams_cluster.admin.service import AdminBackend, AdminService
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import GrpcLimits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.server import GrpcServer
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.membership.relocation import Relocation, is_relocated
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.features import GRPC_SERVICES
from durable_streams_cluster.server.leader_check import QUORUM_LOSS_HINT
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.broadcast import Broadcaster

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory

log = logging.getLogger(__name__)


class NodeCore:
    """The handlers behind a node's gRPC and peer listeners. They respond before the node has joined a cluster.

    ``NodeServices`` is built on a core after the join, and sets the core's ``WriteOnce`` attributes.

    Args:
        config: The node's configuration.
        environment: Its clock, random source and features.
        authenticator: None disables authentication.
        metrics: Its metrics.
        readiness: Its readiness checks, to which ``NodeServices`` adds those of the replica.
        span_factory: None disables tracing.
        create_peers: Builds the peer endpoint. None on a node that cannot have peers (in-memory or embedded).
        standalone_reason: See ``AdminService``.
        diagnostics: See ``AdminService``.
    """

    def __init__(
        self,
        *,
        config: Config,
        environment: Environment,
        authenticator: Authenticator | None,
        metrics: Metrics,
        readiness: Readiness,
        span_factory: SpanFactory | None = None,
        create_peers: Callable[[WriteOnce[MembershipManager]], PeerEndpoint] | None = None,
        standalone_reason: str = "",
        diagnostics: Mapping[str, Callable[[], str]] | None = None,
    ) -> None:
        self._config = config
        self.environment = environment
        self.authenticator = authenticator
        self.metrics = metrics
        self.readiness = readiness
        self.membership = WriteOnce[MembershipManager]()
        self.admin_backend = WriteOnce[AdminBackend]()
        self.grpc_backend = WriteOnce[StreamsBackend]()
        self.feature_handlers = WriteOnce[RpcHandlers]()
        peers = self.peers = create_peers(self.membership) if create_peers is not None else None
        self.broadcaster = Broadcaster(peers.transport.broadcast if peers is not None else None)
        self.admin = AdminService(
            backend=self.admin_backend, peers=peers, standalone_reason=standalone_reason, diagnostics=diagnostics or {}
        )
        self.grpc_handlers = StreamsHandlers(
            backend=self.grpc_backend,
            budget=ResponseBudget(config.limits),
            limits=config.limits,
            clock=environment.clock,
            metrics=metrics,
            span_factory=span_factory,
        )

    def build_grpc_server(self, certificates: TlsReloader | None) -> GrpcServer:
        """Build the gRPC listener. If ``certificates`` is None, TLS is disabled."""
        return GrpcServer(
            self._config.listen.grpc,
            authenticator=self.authenticator,
            certificates=certificates,
            streams=self.grpc_handlers,
            admin=self.admin,
            feature_services=GRPC_SERVICES,
            feature_handlers=self.feature_handlers,
            is_ready=self.readiness.is_ready,
            limits=GrpcLimits.from_limits(self._config.limits),
            metrics=self.metrics,
            shared_address=self._config.listen.shared_grpc,
        )

    async def join(self, previous: StoredIdentity | None = None) -> JoinResult:
        """Start the peer listener, and bootstrap or join a cluster.

        ``previous`` is the identity of a corrupt store. If it is given, the node rejoins that identity's cluster.
        """
        assert self.peers is not None, "only a node with a peer listener can join a cluster"
        initial_cluster = {member.node: str(member.peer) for member in self._config.initial_cluster}
        join = [str(seed) for seed in self._config.join]
        moved_from = [str(address) for address in self._config.moved_from]
        await self.peers.check_move(moved_from)
        await self.peers.transport.start()
        if previous is None:
            return await self.peers.bootstrap_or_join(initial_cluster, join, moved_from=moved_from)
        # Try the configured addresses first: the peers may have moved since their addresses were stored.
        initial_peers = [address for node, address in initial_cluster.items() if node != previous.node]
        stored_peers = () if is_relocated(previous, self.peers.address, moved_from) else previous.peers
        seeds = list(dict.fromkeys([*initial_peers, *join, *(address for _, address in stored_peers)]))
        if not seeds:
            raise ConfigError(f"the store is corrupt, and {Relocation(previous.address).explanation}")
        log.warning(
            "requesting to rejoin the cluster; the corrupt store is left untouched until then",
            extra={"fields": {"cluster": previous.cluster, "seeds": ",".join(seeds), "hint": QUORUM_LOSS_HINT}},
        )
        return await self.peers.bootstrap_or_join({}, seeds, previous.cluster)
