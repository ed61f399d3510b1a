"""A cluster member with a real peer endpoint and membership manager, but a fake driver and RPC client."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.raft import (
    FEATURE_LEVEL,
    EntryId,
    Member,
    Membership,
    MembershipChanged,
    RollbackDetector,
    StartupState,
)
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, ConfChangeResult, MembershipApplied
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.peers import TcpTransport, TransportHandlers
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse

N1, N2, N3, N9 = (NodeId(name) for name in ("n1", "n2", "n3", "n9"))
THREE = (Member(N1, 1, "127.0.0.1:1"), Member(N2, 2, "127.0.0.1:2"), Member(N3, 3, "127.0.0.1:3"))
STARTUP_STATE = StartupState(17, Term(3), EntryId(Term(2), Index(40)))
STORED_IDENTITY = StoredIdentity(
    N1, 1, "c-1", THREE, bootstrapped=True, peers=((N2, "127.0.0.1:2"), (N3, "127.0.0.1:3"))
)


class FakeCore:
    """The Raft state that the fake driver reports. Tests set it directly."""

    def __init__(self, leader: NodeId | None) -> None:
        self.membership = self.applied_membership = Membership(THREE)
        self.leader = leader
        self.rollback_detector = RollbackDetector()


class FakeDriver:
    """A driver that records the requests that it receives."""

    def __init__(self, leader: NodeId | None) -> None:
        self.core = FakeCore(leader)
        self.startup_state = STARTUP_STATE
        self.identity = SimpleNamespace(max_feature_level=FEATURE_LEVEL)
        self.supervisor = Supervisor(Metrics())
        self.failures: list[BaseException] = []
        self.subscribers: list[Callable[[object], None]] = []
        self.subscribe = self.subscribers.append
        self.removed_by: list[str] = []
        self.mark_removed = self.removed_by.append
        self.changes: list[ConfChangeRequest] = []
        self.callbacks: list[Callable[[ConfChangeResult], None]] = []
        self.transferees: list[NodeId | None] = []
        self.transfer_succeeds = True
        self.change_requested = asyncio.Event()

    def status(self) -> Any:
        return SimpleNamespace(
            is_leader=self.core.leader == N1,
            leader=self.core.leader,
            membership=self.core.membership,
            removed_instances=self.core.applied_membership.removed,
            removal_notice=f"removed according to {self.removed_by[0]}" if self.removed_by else "",
        )

    def check_peer(
        self, node: NodeId, *, instance_id: int, startup_state: StartupState, feature_level: int
    ) -> str | None:
        return self.core.rollback_detector.check(node, instance_id, startup_state)

    def change_membership(self, request: ConfChangeRequest, callback: Callable[[ConfChangeResult], None]) -> None:
        self.changes.append(request)
        self.callbacks.append(callback)
        self.change_requested.set()

    async def transfer_leadership(self, to: NodeId | None = None) -> bool:
        self.transferees.append(to)
        return self.transfer_succeeds

    def fail(self, error: BaseException) -> None:
        self.failures.append(error)

    def emit(self, event: object) -> None:
        for subscriber in self.subscribers:
            subscriber(event)

    def set_membership(self, *members: Member, removed: tuple[int, ...] = ()) -> None:
        self.core.membership = Membership(members, removed)
        self.emit(MembershipChanged(self.core.membership))

    def apply(self) -> None:
        self.core.applied_membership = self.core.membership
        self.emit(MembershipApplied(self.core.membership))


class FakeRpcClient:
    """An RPC client that records membership requests and returns a configurable response."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, MembershipRequest, str, bool]] = []
        self.response: MemberChangeResponse | ConnectionError = MemberChangeResponse(
            result=MemberChangeResponse.DONE, message="from the leader"
        )

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        raise ConnectionError(f"{address}: connection refused")

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        self.requests.append((address, request, cluster, forwarded))
        if isinstance(self.response, ConnectionError):
            raise self.response
        return self.response


def _create_transport(identity: PeerIdentity, handlers: TransportHandlers) -> TcpTransport:
    return TcpTransport(identity, Address("127.0.0.1", 0), handlers, metrics=Metrics())


class MemberFixture:
    """Node n1 of a three-node cluster, with a fake driver."""

    def __init__(self, leader: NodeId | None, stored_identity: StoredIdentity = STORED_IDENTITY) -> None:
        self.driver = FakeDriver(leader)
        self.driver.core.membership = stored_identity.initial_membership
        self.rpc = FakeRpcClient()
        self.persisted: list[StoredIdentity] = []
        self.manager = WriteOnce[MembershipManager]()
        self.endpoint = PeerEndpoint(
            stored_identity=stored_identity,
            advertise_host="127.0.0.1",
            persist=self._persist,
            rpc=self.rpc,
            create_transport=_create_transport,
            manager=self.manager,
        )

    async def _persist(self, stored_identity: StoredIdentity) -> None:
        self.persisted.append(stored_identity)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.endpoint.transport.port}"

    @property
    def dialed(self) -> dict[str, str]:
        return {node: str(address) for node, address in self.endpoint.transport.addresses.items()}

    async def change(
        self, request: MembershipRequest, cluster: str = "c-1", *, forwarded: bool = False
    ) -> MemberChangeResponse:
        return await self.endpoint.change_membership(request, cluster, forwarded=forwarded)


@asynccontextmanager
async def running_member(
    leader: NodeId | None, stored_identity: StoredIdentity = STORED_IDENTITY, **initial: str
) -> AsyncIterator[MemberFixture]:
    member = MemberFixture(leader, stored_identity)
    try:
        await member.endpoint.transport.start()
        joined = await member.endpoint.bootstrap_or_join(
            {NodeId(node): address for node, address in initial.items()}, ()
        )
        manager = MembershipManager(
            joined=joined,
            driver=member.driver,
            transport=member.endpoint.transport,
            rpc=member.rpc,
            persist=member.endpoint.persist,
            client_address="",
            on_payload=lambda *_: None,
            local_status=NodeStatusResponse,
            on_fatal=member.driver.fail,
        )
        member.manager.set(manager)
        manager.start()
        yield member
    finally:
        await member.endpoint.stop()
