"""Tests that valid peer RPC messages round-trip through protobuf and invalid ones raise ValueError."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import AddLearner, Member, Promote, Remove, UpdateAddress
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    TransferLeadership,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
    members_from_wire,
    members_to_wire,
    request_from_wire,
    request_to_wire,
)
from durable_streams_proto.v1 import peer_pb2 as pb

NODES = st.text("aZ9._-", max_size=62).map(lambda rest: NodeId("n" + rest))
ADDRESSES = st.sampled_from(("host:1", "127.0.0.1:65535", "[::1]:4439", "n1.peers.svc.cluster.local:0"))
MEMBERS = st.builds(Member, NODES, st.integers(1, 2**63 - 1), ADDRESSES, st.booleans(), st.booleans())
BOOTSTRAP_INFOS = st.builds(
    BootstrapInfo,
    NODES,
    st.integers(1, 2**63 - 1),
    st.just("") | st.text("aZ9._-", min_size=1, max_size=64),
    st.lists(MEMBERS, max_size=4).map(tuple),
    st.booleans(),
    st.lists(st.tuples(NODES, ADDRESSES), max_size=4).map(tuple),
)
REQUESTS: st.SearchStrategy[MembershipRequest] = st.one_of(
    MEMBERS.map(Join),
    MEMBERS.map(AddLearner),
    NODES.map(Promote),
    st.builds(Remove, NODES, st.integers(0, 2**63 - 1)),
    st.builds(UpdateAddress, NODES, ADDRESSES),
    NODES.map(TransferLeadership) | st.just(TransferLeadership("")),
)


@given(BOOTSTRAP_INFOS)
def test_bootstrap_info_round_trips(info: BootstrapInfo) -> None:
    message = pb.BootstrapStatus.FromString(bootstrap_info_to_wire(info).SerializeToString())
    assert bootstrap_info_from_wire(message) == info


@given(st.lists(MEMBERS))
def test_members_round_trip(members: list[Member]) -> None:
    assert members_from_wire(members_to_wire(members)) == tuple(members)


@given(REQUESTS, st.text(max_size=5), st.booleans())
def test_change_request_round_trips(change: MembershipRequest, cluster: str, forwarded: bool) -> None:
    message = pb.MemberChangeRequest.FromString(
        request_to_wire(change, cluster, forwarded=forwarded).SerializeToString()
    )
    decoded = request_from_wire(message)
    assert (type(decoded), decoded) == (type(change), change)
    assert (message.cluster, message.forwarded) == (cluster, forwarded)


INVALID_NODES = ("", "-n1", ".", "n 1", "n\n1", "n\u00e9", "n" * 64)
INVALID_INSTANCE_IDS = (0, 2**63, 2**64 - 1)
INVALID_ADDRESSES = (
    "",
    "host",
    ":1",
    "host:",
    "host:65536",
    "host:-1",
    "ho st:1",
    "::1:1",
    "[x]:1",
    "host:1\n",
    "1.2:1",
)


def bootstrap_status(**overrides: Any) -> pb.BootstrapStatus:
    return pb.BootstrapStatus(**{"node": "n1", "instance_id": 1, **overrides})


def member(**overrides: Any) -> pb.Member:
    return pb.Member(**{"node": "n1", "instance_id": 1, "address": "host:1", **overrides})


MALFORMED_MEMBERS = [
    *(member(node=name) for name in INVALID_NODES),
    *(member(instance_id=number) for number in INVALID_INSTANCE_IDS),
    *(member(address=text) for text in INVALID_ADDRESSES),
    pb.Member(),
]
MALFORMED_BOOTSTRAP_INFOS = [
    *(bootstrap_status(node=name) for name in INVALID_NODES),
    *(bootstrap_status(instance_id=number) for number in INVALID_INSTANCE_IDS),
    *(bootstrap_status(cluster=text) for text in (" ", "c\n", "c" * 65, "\u00e9")),
    *(bootstrap_status(initial_members=[member(), malformed]) for malformed in MALFORMED_MEMBERS),
    *(bootstrap_status(initial_cluster=[member(node=name)]) for name in INVALID_NODES),
    *(bootstrap_status(initial_cluster=[member(address=text)]) for text in INVALID_ADDRESSES),
    pb.BootstrapStatus(),
]
MALFORMED_REQUESTS = [
    pb.MemberChangeRequest(),
    *(pb.MemberChangeRequest(join=malformed) for malformed in MALFORMED_MEMBERS),
    *(pb.MemberChangeRequest(add=malformed) for malformed in MALFORMED_MEMBERS),
    *(pb.MemberChangeRequest(promote=name) for name in INVALID_NODES),
    *(pb.MemberChangeRequest(remove=name) for name in INVALID_NODES),
    *(pb.MemberChangeRequest(transfer=name) for name in INVALID_NODES if name),
    *(pb.MemberChangeRequest(update=pb.MemberUpdate(node=name, address="host:1")) for name in INVALID_NODES),
    *(pb.MemberChangeRequest(update=pb.MemberUpdate(node="n1", address=text)) for text in INVALID_ADDRESSES),
]


def test_base_messages_of_malformed_cases_are_valid() -> None:
    assert bootstrap_info_from_wire(
        bootstrap_status(initial_members=[member()], initial_cluster=[member()])
    ).initial_members
    assert request_from_wire(pb.MemberChangeRequest(join=member())) == Join(
        Member(NodeId("n1"), 1, "host:1", is_voter=False)
    )


@pytest.mark.parametrize(
    ("read", "messages"),
    [(bootstrap_info_from_wire, MALFORMED_BOOTSTRAP_INFOS), (request_from_wire, MALFORMED_REQUESTS)],
    ids=["bootstrap info", "change request"],
)
def test_rejects_malformed_messages(read: Callable[[Any], object], messages: list[Any]) -> None:
    for message in messages:
        with pytest.raises(ValueError, match=r"."):
            read(message)


def test_rejects_malformed_members() -> None:
    for message in MALFORMED_MEMBERS:
        with pytest.raises(ValueError, match=r"."):
            members_from_wire([message])
