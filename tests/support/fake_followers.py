"""A real leader with two fake followers, in virtual time."""

import asyncio

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import DiskPressure, Membership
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
from durable_streams_cluster.replica.messages import Envelope, PeerMessage
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.send_queue import Lane
from tests.support.virtual_time_node import SimulatedClock, SimulatedDisk, StallingKv, new_driver, start_driver

LOCAL_NODE = NodeId("n1")
FIRST_PEER = NodeId("n2")
SECOND_PEER = NodeId("n3")


class FakeFollowers:
    """A fake transport with two followers that grant every vote and acknowledge every append."""

    def __init__(self) -> None:
        self.driver: Driver | None = None
        self.transferees: list[NodeId] = []
        self.disconnected: set[NodeId] = set()
        self.disk_pressure: dict[NodeId, DiskPressure] = {}
        self.storage_delay_ticks: dict[NodeId, int] = {}
        self.instance_ids: dict[NodeId, int] = {}
        """Instance IDs of the followers' data directories. The default is 0."""
        self.received: list[tuple[NodeId, PeerMessage]] = []
        """Recipient and message of everything that the leader sent."""

    def disconnect(self, node: NodeId) -> None:
        """Simulate the exit of a follower and the loss of its connection."""
        assert self.driver is not None
        self.disconnected.add(node)
        self.driver.report_unreachable(node)

    def transferring_peers(self) -> tuple[NodeId, ...]:
        return ()

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        if to in self.disconnected:
            return False
        for message in codec.unpack(payload).messages:
            self.received.append((to, message))
            reply = self._reply_to(to, message)
            if reply is not None:
                self.deliver(to, reply)
        return True

    def deliver(self, sender: NodeId, message: Message) -> None:
        assert self.driver is not None
        instance_id = self.instance_ids.get(sender, 0)
        for _, _, payload in codec.pack([Envelope(LOCAL_NODE, message)]):
            asyncio.get_running_loop().call_soon(self.driver.deliver, sender, instance_id, payload)

    def _reply_to(self, to: NodeId, message: PeerMessage) -> Message | None:
        match message:
            case RequestVote(term, _, pre):
                return VoteReply(Term(term - 1) if pre else term, term, granted=True, pre_vote=pre)
            case AppendEntries(term, previous, entries):
                return AppendReply(term, Index(previous.index + len(entries)))
            case Heartbeat(term, _, number):
                pressure = self.disk_pressure.get(to, DiskPressure.NORMAL)
                return HeartbeatReply(term, number, pressure, 0, self.storage_delay_ticks.get(to, 0))
            case TimeoutNow():
                self.transferees.append(to)
        return None


def new_member(membership: Membership, kv: StallingKv | None = None) -> tuple[Driver, FakeFollowers]:
    """Return an unstarted driver for the node ``LOCAL_NODE``, and its fake followers."""
    clock = SimulatedClock()
    kv = kv or StallingKv()
    followers = FakeFollowers()
    member = membership.member(LOCAL_NODE)
    assert member is not None
    identity = ReplicaIdentity(node=LOCAL_NODE, initial_membership=membership, run_id=1, instance_id=member.instance_id)
    replica = Replica(identity, kv, Now(clock.monotonic_ms(), clock.wall_ms()), random=lambda _: 0)
    driver = new_driver(replica, kv, clock, transport=followers, disk=SimulatedDisk(kv, asyncio.get_running_loop()))
    followers.driver = driver
    return driver, followers


async def start_leader() -> tuple[Driver, FakeFollowers]:
    driver, followers = new_member(Membership.of(LOCAL_NODE, FIRST_PEER, SECOND_PEER))
    replica = driver.replica
    await start_driver(driver)
    while not replica.is_active_leader:  # noqa: ASYNC110  # time is simulated
        await asyncio.sleep(0.01)
    return driver, followers
