"""Fuzz target for the bootstrap and membership messages that a node receives on its peer port."""

from google.protobuf.message import DecodeError

from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.raft import AddLearner, Member, Promote, Remove, UpdateAddress
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.transport.handshake import is_valid_cluster_id, is_valid_node_name
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    TransferLeadership,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
    request_from_wire,
    request_to_wire,
)
from durable_streams_proto.v1 import peer_pb2 as pb
from tests.fuzz.assertions import assert_error_message


def check_peer_message(data: bytes) -> None:
    """Check that a message either raises ``ValueError`` or decodes to a valid value that round-trips."""
    try:
        if data[:1] == b"\1":
            _check_membership_request(pb.MemberChangeRequest.FromString(data[1:]))
        else:
            _check_bootstrap_info(pb.BootstrapStatus.FromString(data[1:]))
    except DecodeError:
        return  # gRPC rejects undecodable messages before the handler runs.
    except ValueError as error:
        assert_error_message(error)


def _check_bootstrap_info(message: pb.BootstrapStatus) -> None:
    info = bootstrap_info_from_wire(message)
    assert is_valid_node_name(info.node)
    assert 0 < info.instance_id < 2**63
    assert not info.cluster or is_valid_cluster_id(info.cluster)
    for member in info.initial_members:
        _check_member(member)
    for node, address in info.initial_cluster:
        _check_node_and_address(node, address)
    assert bootstrap_info_from_wire(bootstrap_info_to_wire(info)) == info


def _check_membership_request(message: pb.MemberChangeRequest) -> None:
    request: MembershipRequest = request_from_wire(message)
    match request:
        case Join(member) | AddLearner(member):
            _check_member(member)
        case Promote(node) | Remove(node):
            assert is_valid_node_name(node)
        case UpdateAddress(node, address):
            _check_node_and_address(node, address)
        case TransferLeadership():
            assert request == "" or is_valid_node_name(request)
    decoded = request_from_wire(request_to_wire(request, message.cluster))
    assert (type(decoded), decoded) == (type(request), request)


def _check_member(member: Member) -> None:
    assert 0 < member.instance_id < 2**63
    _check_node_and_address(member.node, member.address)


def _check_node_and_address(node: str, address: str) -> None:
    assert is_valid_node_name(node)
    try:
        parse_address(address)
    except ValueError as error:
        raise AssertionError(f"accepted invalid address {address!r}") from error
