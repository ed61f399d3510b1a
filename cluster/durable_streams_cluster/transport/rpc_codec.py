"""Conversion of peer RPC messages to and from protobuf, with validation. This module performs no I/O."""

from collections.abc import Iterable

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import AddLearner, Member, Promote, Readdress, Remove
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.replica.conf_change import Join, Wish
from durable_streams_cluster.transport.handshake import is_cluster, is_node
from durable_streams_proto.v1 import peer_pb2 as pb


class Transfer(str):
    """A request to transfer leadership to the named node. If empty, to the most up-to-date voter."""

    __slots__ = ()


Asked = Wish | Transfer


def said_to_wire(said: Said) -> pb.BootstrapStatus:
    """Convert bootstrap information to protobuf."""
    return pb.BootstrapStatus(
        node=said.node,
        instance_id=said.incarnation,
        cluster=said.cluster,
        founding_members=members_to_wire(said.record),
        bootstrapped=said.begun,
        initial_members=[pb.Member(node=node, address=address) for node, address in said.initial],
        members=members_to_wire(said.members),
    )


def said_from_wire(message: pb.BootstrapStatus) -> Said:
    """Convert bootstrap information from protobuf. Raises ValueError if it is invalid."""
    if message.cluster and not is_cluster(message.cluster):
        raise ValueError("invalid cluster ID")
    return Said(
        _node(message.node),
        _incarnation(message.instance_id),
        message.cluster,
        members_from_wire(message.founding_members),
        message.bootstrapped,
        tuple((_node(each.node), _address(each.address)) for each in message.initial_members),
        members_from_wire(message.members),
    )


def members_to_wire(members: Iterable[Member]) -> list[pb.Member]:
    """Convert members to protobuf."""
    return [_member_to_wire(each) for each in members]


def members_from_wire(members: Iterable[pb.Member]) -> tuple[Member, ...]:
    """Convert members from protobuf. Raises ValueError if one is invalid."""
    return tuple(map(_member, members))


def wish_to_wire(wish: Asked, cluster: str, *, handed_on: bool = False) -> pb.MemberChangeRequest:
    """Convert a membership request to protobuf. ``cluster`` is the caller's cluster ID."""
    request = pb.MemberChangeRequest(cluster=cluster, forwarded=handed_on)
    match wish:
        case Join(member):
            request.join.CopyFrom(_member_to_wire(member))
        case AddLearner(member):
            request.add.CopyFrom(_member_to_wire(member))
        case Promote(node):
            request.promote = node
        case Remove(node):
            request.remove = node
        case Readdress(node, address):
            request.update.CopyFrom(pb.MemberUpdate(node=node, address=address))
        case Transfer():
            request.transfer = wish
    return request


def wish_from_wire(request: pb.MemberChangeRequest) -> Asked:
    """Convert a membership request from protobuf. Raises ValueError if it is invalid or unsupported."""
    match request.WhichOneof("change"):
        case "join":
            return Join(_member(request.join))
        case "add":
            return AddLearner(_member(request.add))
        case "promote":
            return Promote(_node(request.promote))
        case "remove":
            return Remove(_node(request.remove))
        case "update":
            return Readdress(_node(request.update.node), _address(request.update.address))
        case "transfer":
            return Transfer(_node(request.transfer) if request.transfer else "")
        case _:
            raise ValueError("unsupported membership change")


def _member_to_wire(member: Member) -> pb.Member:
    return pb.Member(
        node=member.node,
        instance_id=member.incarnation,
        address=member.address,
        voter=member.voter,
        auto_promote=member.rises,
    )


def _member(message: pb.Member) -> Member:
    incarnation, address = _incarnation(message.instance_id), _address(message.address)
    return Member(_node(message.node), incarnation, address, message.voter, message.auto_promote)


def _node(name: str) -> NodeId:
    if not is_node(name):
        raise ValueError("invalid node name")
    return NodeId(name)


def _incarnation(number: int) -> int:
    if not 0 < number < 2**63:
        raise ValueError(f"invalid instance ID {number}")
    return number


def _address(text: str) -> str:
    parse_address(text)
    return text
