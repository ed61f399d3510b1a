"""Adding a member on an operator's request: validation and notification of the waiting node."""

import asyncio

import pytest

from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.transport.rpc_codec import Asked, members_to_wire
from durable_streams_proto.v1 import peer_pb2 as pb
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse

N1 = Member(NodeId("n1"), 1, "a:4439")
N4 = Member(NodeId("n4"), 4, "d:4439", voter=False, rises=True)
OWN = Said(N1.node, 1, "c-1", (N1,), begun=True)
ADD = MemberChangeRequest(join=pb.Member(node="n4", address="d:4439", auto_promote=True))


class Endpoint:
    """A fake peer endpoint of n1 in cluster c-1, with scripted responses from the leader and from d:4439."""

    bootstrap_info = OWN
    waits_for = ""

    def __init__(self, *answers: Said | ConnectionError, result: "MemberChangeResponse.Result.ValueType") -> None:
        self.rpc = self
        self.answers = list(answers)
        self.told: list[Said] = []
        self.wishes: list[tuple[Asked, str]] = []
        self.reply = MemberChangeResponse(result=result, message="scripted", members=members_to_wire([N1, N4]))

    async def introduce(self, address: str, said: Said) -> Said:
        assert address == "d:4439"
        self.told.append(said)
        peer_response = self.answers.pop(0)
        if isinstance(peer_response, ConnectionError):
            raise peer_response
        return peer_response

    async def change(self, wish: Asked, cluster: str, *, handed_on: bool) -> MemberChangeResponse:
        assert not handed_on
        self.wishes.append((wish, cluster))
        return self.reply


def admin_service(backend: Deferred, endpoint: Endpoint) -> AdminService:
    return AdminService(backend=backend, peers=endpoint, standalone_reason="", diagnostics={})


def ask(endpoint: Endpoint, request: MemberChangeRequest = ADD) -> MemberChangeResponse:
    backend = Deferred()
    backend.resolve(object())
    copy = MemberChangeRequest()
    copy.CopyFrom(request)
    return asyncio.run(admin_service(backend, endpoint).change(copy))


def test_a_node_that_waits_is_taken_in_with_its_own_directory_and_told() -> None:
    endpoint = Endpoint(Said(N4.node, 4), Said(N4.node, 4), result=MemberChangeResponse.DONE)
    assert ask(endpoint) == endpoint.reply
    assert endpoint.wishes == [(Join(N4), "")]
    assert [said.members for said in endpoint.told] == [(), (N1, N4)]
    assert endpoint.told[1].cluster == "c-1"


def test_one_that_cannot_be_told_is_a_member_nevertheless() -> None:
    endpoint = Endpoint(Said(N4.node, 4), ConnectionError("d:4439: gone"), result=MemberChangeResponse.DONE)
    reply = ask(endpoint)
    assert reply.result == MemberChangeResponse.DONE
    assert reply.message == "n4 was added but could not be notified: d:4439: gone. Next step: repeat the command"


@pytest.mark.parametrize(
    "result", [MemberChangeResponse.REJECTED, MemberChangeResponse.NO_LEADER, MemberChangeResponse.UNKNOWN]
)
def test_one_that_is_not_taken_in_is_told_nothing(result: "MemberChangeResponse.Result.ValueType") -> None:
    endpoint = Endpoint(Said(N4.node, 4), result=result)
    assert ask(endpoint).result == result
    assert len(endpoint.told) == 1


@pytest.mark.parametrize(
    ("peer_response", "expected"),
    [
        (ConnectionError("d:4439: refused"), "cannot reach n4: d:4439: refused. Next step: start it at that address"),
        (Said(NodeId("n5"), 5), "the node at d:4439: its name is n5, not n4"),
        (Said(N4.node, 4, "c-2", (), begun=True), "n4 belongs to cluster c-2. Next step: start it with --join and an"),
        (Said(N4.node, 4, initial=((N4.node, "d:4439"),)), "n4 is bootstrapping a new cluster. Next step: start"),
    ],
)
def test_who_does_not_wait_is_not_taken_in(peer_response: Said | ConnectionError, expected: str) -> None:
    endpoint = Endpoint(peer_response, result=MemberChangeResponse.DONE)
    reply = ask(endpoint)
    assert reply.result == MemberChangeResponse.REJECTED
    assert expected in reply.message
    assert endpoint.wishes == []


def test_who_was_a_member_already_may_be_asked_for_again() -> None:
    endpoint = Endpoint(Said(N4.node, 4, "c-1", begun=True), Said(N4.node, 4, "c-1"), result=MemberChangeResponse.DONE)
    assert ask(endpoint).result == MemberChangeResponse.DONE


def test_what_nobody_can_mean() -> None:
    for request in (MemberChangeRequest(), MemberChangeRequest(remove=""), MemberChangeRequest(promote="no name")):
        with pytest.raises(ValueError, match=r"invalid node name|unsupported membership change"):
            ask(Endpoint(result=MemberChangeResponse.DONE), request)


def test_before_the_node_is_of_a_cluster_there_is_nothing_to_change() -> None:
    endpoint = Endpoint(result=MemberChangeResponse.DONE)
    endpoint.waits_for = "waiting for n2 to bootstrap"
    reply = asyncio.run(admin_service(Deferred(), endpoint).change(ADD))
    assert reply.result == MemberChangeResponse.NO_LEADER
    assert reply.message == "this node has not joined a cluster yet: waiting for n2 to bootstrap"
