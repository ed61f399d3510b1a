"""Conversion of peer RPC messages to and from protobuf, with validation. This module performs no I/O."""

from collections.abc import Iterable

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import AddLearner, Member, Promote, Remove, UpdateAddress
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, Join
from durable_streams_cluster.transport.handshake import is_valid_cluster_id, is_valid_node_name
from durable_streams_proto.v1 import peer_pb2 as pb


class TransferLeadership(str):
    """A request to transfer leadership to the named node. If empty, to the most up-to-date voter."""

    __slots__ = ()


MembershipRequest = ConfChangeRequest | TransferLeadership


def bootstrap_info_to_wire(info: BootstrapInfo) -> pb.BootstrapStatus:
    """Convert bootstrap information to protobuf."""
    return pb.BootstrapStatus(
        node=info.node,
        instance_id=info.instance_id,
        cluster=info.cluster,
        initial_members=members_to_wire(info.initial_members),
        bootstrapped=info.bootstrapped,
        initial_cluster=[pb.Member(node=node, address=address) for node, address in info.initial_cluster],
        members=members_to_wire(info.members),
    )


def bootstrap_info_from_wire(message: pb.BootstrapStatus) -> BootstrapInfo:
    """Convert bootstrap information from protobuf. Raises ValueError if it is invalid."""
    if message.cluster and not is_valid_cluster_id(message.cluster):
        raise ValueError("invalid cluster ID")
    return BootstrapInfo(
        _validate_node(message.node),
        _validate_instance_id(message.instance_id),
        message.cluster,
        members_from_wire(message.initial_members),
        message.bootstrapped,
        tuple((_validate_node(member.node), _validate_address(member.address)) for member in message.initial_cluster),
        members_from_wire(message.members),
    )


def members_to_wire(members: Iterable[Member]) -> list[pb.Member]:
    """Convert members to protobuf."""
    return [_member_to_wire(member) for member in members]


def members_from_wire(members: Iterable[pb.Member]) -> tuple[Member, ...]:
    """Convert members from protobuf. Raises ValueError if one is invalid."""
    return tuple(map(_member_from_wire, members))


def request_to_wire(change: MembershipRequest, cluster: str, *, forwarded: bool = False) -> pb.MemberChangeRequest:
    """Convert a membership request to protobuf. ``cluster`` is the caller's cluster ID."""
    request = pb.MemberChangeRequest(cluster=cluster, forwarded=forwarded)
    match change:
        case Join(member):
            request.join.CopyFrom(_member_to_wire(member))
        case AddLearner(member):
            request.add.CopyFrom(_member_to_wire(member))
        case Promote(node):
            request.promote = node
        case Remove(node, instance_id):
            request.remove = node
            request.remove_instance_id = instance_id
        case UpdateAddress(node, address):
            request.update.CopyFrom(pb.MemberUpdate(node=node, address=address))
        case TransferLeadership():
            request.transfer = change
    return request


def request_from_wire(request: pb.MemberChangeRequest) -> MembershipRequest:
    """Convert a membership request from protobuf. Raises ValueError if it is invalid or unsupported."""
    match request.WhichOneof("change"):
        case "join":
            return Join(_member_from_wire(request.join))
        case "add":
            return AddLearner(_member_from_wire(request.add))
        case "promote":
            return Promote(_validate_node(request.promote))
        case "remove":
            return Remove(_validate_node(request.remove), request.remove_instance_id)
        case "update":
            return UpdateAddress(_validate_node(request.update.node), _validate_address(request.update.address))
        case "transfer":
            return TransferLeadership(_validate_node(request.transfer) if request.transfer else "")
        case _:
            raise ValueError("unsupported membership change")


def _member_to_wire(member: Member) -> pb.Member:
    return pb.Member(
        node=member.node,
        instance_id=member.instance_id,
        address=member.address,
        voter=member.is_voter,
        auto_promote=member.auto_promote,
    )


def _member_from_wire(message: pb.Member) -> Member:
    instance_id = _validate_instance_id(message.instance_id)
    address = _validate_address(message.address)
    return Member(_validate_node(message.node), instance_id, address, message.voter, message.auto_promote)


def _validate_node(name: str) -> NodeId:
    if not is_valid_node_name(name):
        raise ValueError("invalid node name")
    return NodeId(name)


def _validate_instance_id(instance_id: int) -> int:
    if not 0 < instance_id < 2**63:
        raise ValueError(f"invalid instance ID {instance_id}")
    return instance_id


def _validate_address(text: str) -> str:
    parse_address(text)
    return text
