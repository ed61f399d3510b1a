"""A real leader with two fake followers, in virtual time."""

import asyncio
from unittest.mock import patch

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.driver import driver as driver_module
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import Membership, Room
from durable_streams_cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import Addressed, PeerMessage
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.send_queue import Kind
from tests.support.virtual_time_node import SimulatedClock, SimulatedDisk, StallingKv, new_driver, start_driver

HERE, NEXT, OTHER = NodeId("n1"), NodeId("n2"), NodeId("n3")


class Followers:
    """A fake transport with two followers that grant every vote and acknowledge every append."""

    def __init__(self) -> None:
        self.driver: Driver | None = None
        self.told: list[NodeId] = []
        self.gone: set[NodeId] = set()
        self.rooms: dict[NodeId, Room] = {}
        self.incarnations: dict[NodeId, int] = {}
        """Instance IDs of the followers' data directories. The default is 0."""
        self.heard: list[tuple[NodeId, PeerMessage]] = []
        """Recipient and message of everything that the leader sent."""

    def leave(self, node: NodeId) -> None:
        """Simulate the exit of a follower and the loss of its connection."""
        assert self.driver is not None
        self.gone.add(node)
        self.driver.lost(node)

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        if to in self.gone:
            return False
        for message in codec.unpack(payload).messages:
            self.heard.append((to, message))
            answer = self._answer(to, message)
            if answer is not None:
                self.deliver(to, answer)
        return True

    def deliver(self, sender: NodeId, message: Message) -> None:
        assert self.driver is not None
        incarnation = self.incarnations.get(sender, 0)
        for _, _, payload in codec.pack([Addressed(HERE, message)]):
            asyncio.get_running_loop().call_soon(self.driver.deliver, sender, incarnation, payload)

    def _answer(self, to: NodeId, message: PeerMessage) -> Message | None:
        match message:
            case RequestVote(term, _, pre):
                return VoteReply(Term(term - 1) if pre else term, term, granted=True, pre=pre)
            case AppendEntries(term, previous, entries):
                return AppendReply(term, Index(previous.index + len(entries)))
            case Heartbeat(term, _, number):
                return HeartbeatReply(term, number, self.rooms.get(to, Room.PLENTY))
            case TimeoutNow():
                self.told.append(to)
        return None


def one_of(membership: Membership, kv: StallingKv | None = None) -> tuple[Driver, Followers]:
    """Return an unstarted driver for the node ``HERE``, and its fake followers."""
    clock, kv, followers = SimulatedClock(), kv or StallingKv(), Followers()
    member = membership.member(HERE)
    assert member is not None
    identity = ReplicaIdentity(node=HERE, initial_membership=membership, run_id=1, instance_id=member.incarnation)
    replica = Replica(identity, kv, Now(clock.steady_ms(), clock.wall_ms()), random=lambda _: 0)
    with patch.object(driver_module, "Disk", SimulatedDisk):
        driver = new_driver(replica, kv, clock, transport=followers)
    followers.driver = driver
    return driver, followers


async def leading() -> tuple[Driver, Followers]:
    driver, followers = one_of(Membership.of(HERE, NEXT, OTHER))
    replica = driver.replica
    await start_driver(driver)
    while not replica.is_active_leader:  # noqa: ASYNC110  # time is simulated
        await asyncio.sleep(0.01)
    return driver, followers
