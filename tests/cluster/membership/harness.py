"""A cluster member with a real peer endpoint and membership manager, but a fake driver and RPC client."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.raft import (
    FEATURE_LEVEL,
    Begun,
    EntryId,
    Lives,
    Member,
    Membership,
    MembershipChanged,
)
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.replica.conf_change import MembershipApplied, Result, Wish
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.peers import Handlers, Identity, Peers
from durable_streams_cluster.transport.rpc_codec import Asked
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse

N1, N2, N3, N9 = (NodeId(name) for name in ("n1", "n2", "n3", "n9"))
THREE = (Member(N1, 1, "127.0.0.1:1"), Member(N2, 2, "127.0.0.1:2"), Member(N3, 3, "127.0.0.1:3"))
BEGUN = Begun(17, Term(3), EntryId(Term(2), Index(40)))
STORED = StoredIdentity(N1, 1, "c-1", THREE, begun=True, others=((N2, "127.0.0.1:2"), (N3, "127.0.0.1:3")))


class Core:
    """The Raft state that the fake driver reports. Tests set it directly."""

    def __init__(self, leader: NodeId | None) -> None:
        self.membership = self.applied_membership = Membership(THREE)
        self.leader = leader
        self.lives = Lives()


class Driver:
    """A driver that records the requests that it receives."""

    def __init__(self, leader: NodeId | None) -> None:
        self.core = Core(leader)
        self.startup_state = BEGUN
        self.identity = SimpleNamespace(max_feature_level=FEATURE_LEVEL)
        self.failures: list[BaseException] = []
        self.watchers: list[Callable[[object], None]] = []
        self.subscribe = self.watchers.append
        self.removed_by: list[str] = []
        self.mark_removed = self.removed_by.append
        self.wishes: list[Wish] = []
        self.told: list[Callable[[Result], None]] = []
        self.handed: list[NodeId | None] = []
        self.takes_over = True
        self.asked = asyncio.Event()

    def status(self) -> Any:
        return SimpleNamespace(
            is_leader=self.core.leader == N1,
            leader=self.core.leader,
            membership=self.core.membership,
            removed_instances=self.core.applied_membership.removed,
            removal_notice=f"removed according to {self.removed_by[0]}" if self.removed_by else "",
        )

    def check_peer(self, node: NodeId, *, instance_id: int, startup_state: Begun, feature_level: int) -> str | None:
        return self.core.lives.objection(node, instance_id, startup_state)

    def change_membership(self, wish: Wish, told: Callable[[Result], None]) -> None:
        self.wishes.append(wish)
        self.told.append(told)
        self.asked.set()

    async def transfer_leadership(self, to: NodeId | None = None) -> bool:
        self.handed.append(to)
        return self.takes_over

    def fail(self, error: BaseException) -> None:
        self.failures.append(error)

    def say(self, event: object) -> None:
        for watch in self.watchers:
            watch(event)

    def know(self, *members: Member, removed: tuple[int, ...] = ()) -> None:
        self.core.membership = Membership(members, removed)
        self.say(MembershipChanged(self.core.membership))

    def apply(self) -> None:
        self.core.applied_membership = self.core.membership
        self.say(MembershipApplied(self.core.membership))


class Contacts:
    """An RPC client that records membership requests and returns a configurable response."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, Asked, str, bool]] = []
        self.answer: MemberChangeResponse | ConnectionError = MemberChangeResponse(
            result=MemberChangeResponse.DONE, message="from the leader"
        )

    async def introduce(self, address: str, said: Said) -> Said:
        raise ConnectionError(f"{address}: connection refused")

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        self.asked.append((address, wish, cluster, handed_on))
        if isinstance(self.answer, ConnectionError):
            raise self.answer
        return self.answer


def _listening(identity: Identity, handlers: Handlers) -> Peers:
    return Peers(identity, Address("127.0.0.1", 0), {}, handlers, metrics=Metrics())


class Place:
    """Node n1 of a three-node cluster, with a fake driver."""

    def __init__(self, leader: NodeId | None, stored: StoredIdentity = STORED) -> None:
        self.driver = Driver(leader)
        self.driver.core.membership = stored.first_membership
        self.contacts = Contacts()
        self.kept: list[StoredIdentity] = []
        self.manager = Deferred[MembershipManager]()
        self.node = PeerEndpoint(
            stored=stored,
            advertise_host="127.0.0.1",
            persist=self._keep,
            rpc=self.contacts,
            create_transport=_listening,
            manager=self.manager,
        )

    async def _keep(self, stored: StoredIdentity) -> None:
        self.kept.append(stored)

    @property
    def own(self) -> str:
        return f"127.0.0.1:{self.node.transport.port}"

    @property
    def dialed(self) -> dict[str, str]:
        return {node: str(address) for node, address in self.node.transport.addresses.items()}

    async def change(self, wish: Asked, cluster: str = "c-1", *, handed_on: bool = False) -> MemberChangeResponse:
        return await self.node.change(wish, cluster, handed_on=handed_on)


@asynccontextmanager
async def place(leader: NodeId | None, stored: StoredIdentity = STORED, **initial: str) -> AsyncIterator[Place]:
    made = Place(leader, stored)
    try:
        await made.node.transport.start()
        joined = await made.node.bootstrap_or_join({NodeId(node): address for node, address in initial.items()}, ())
        manager = MembershipManager(
            joined=joined,
            driver=made.driver,
            transport=made.node.transport,
            rpc=made.contacts,
            persist=made.node.persist,
            client_address="",
            on_payload=lambda *_: None,
            local_status=NodeStatusResponse,
        )
        made.manager.resolve(manager)
        manager.start()
        yield made
    finally:
        await made.node.stop()
