"""Adding a member on an operator's request: validation and notification of the waiting node."""

import asyncio

import pytest

from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.transport.rpc_codec import MembershipRequest, members_to_wire
from durable_streams_proto.v1 import peer_pb2 as pb
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse

N1 = Member(NodeId("n1"), 1, "a:4439")
N4 = Member(NodeId("n4"), 4, "d:4439", is_voter=False, auto_promote=True)
LOCAL_INFO = BootstrapInfo(N1.node, 1, "c-1", (N1,), bootstrapped=True)
ADD_REQUEST = MemberChangeRequest(join=pb.Member(node="n4", address="d:4439", auto_promote=True))


class FakeEndpoint:
    """A fake peer endpoint of n1 in cluster c-1, with scripted responses from the leader and from d:4439."""

    bootstrap_info = LOCAL_INFO
    wait_reason = ""

    def __init__(
        self, *peer_responses: BootstrapInfo | ConnectionError, result: MemberChangeResponse.Result.ValueType
    ) -> None:
        self.rpc = self
        self.peer_responses = list(peer_responses)
        self.sent: list[BootstrapInfo] = []
        self.changes: list[tuple[MembershipRequest, str]] = []
        self.response = MemberChangeResponse(result=result, message="scripted", members=members_to_wire([N1, N4]))

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        assert address == "d:4439"
        self.sent.append(info)
        peer_response = self.peer_responses.pop(0)
        if isinstance(peer_response, ConnectionError):
            raise peer_response
        return peer_response

    async def change_membership(
        self, change: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        assert not forwarded
        self.changes.append((change, cluster))
        return self.response


def admin_service(backend: WriteOnce, endpoint: FakeEndpoint) -> AdminService:
    return AdminService(backend=backend, peers=endpoint, standalone_reason="", diagnostics={})


def change_membership(endpoint: FakeEndpoint, request: MemberChangeRequest = ADD_REQUEST) -> MemberChangeResponse:
    backend = WriteOnce()
    backend.set(object())
    copy = MemberChangeRequest()
    copy.CopyFrom(request)
    return asyncio.run(admin_service(backend, endpoint).change_local_membership(copy))


def test_adds_waiting_node_with_its_instance_id_and_notifies_it() -> None:
    endpoint = FakeEndpoint(BootstrapInfo(N4.node, 4), BootstrapInfo(N4.node, 4), result=MemberChangeResponse.DONE)
    assert change_membership(endpoint) == endpoint.response
    assert endpoint.changes == [(Join(N4), "")]
    assert [info.members for info in endpoint.sent] == [(), (N1, N4)]
    assert endpoint.sent[1].cluster == "c-1"


def test_add_succeeds_if_notification_fails() -> None:
    endpoint = FakeEndpoint(
        BootstrapInfo(N4.node, 4), ConnectionError("d:4439: gone"), result=MemberChangeResponse.DONE
    )
    response = change_membership(endpoint)
    assert response.result == MemberChangeResponse.DONE
    assert response.message == "n4 was added but could not be notified: d:4439: gone. Next step: repeat the command"


@pytest.mark.parametrize(
    "result", [MemberChangeResponse.REJECTED, MemberChangeResponse.NO_LEADER, MemberChangeResponse.UNKNOWN]
)
def test_does_not_notify_node_if_add_fails(result: MemberChangeResponse.Result.ValueType) -> None:
    endpoint = FakeEndpoint(BootstrapInfo(N4.node, 4), result=result)
    assert change_membership(endpoint).result == result
    assert len(endpoint.sent) == 1


@pytest.mark.parametrize(
    ("peer_response", "expected"),
    [
        (ConnectionError("d:4439: refused"), "cannot reach n4: d:4439: refused. Next step: start it at that address"),
        (BootstrapInfo(NodeId("n5"), 5), "the node at d:4439: its name is n5, not n4"),
        (
            BootstrapInfo(N4.node, 4, "c-2", (), bootstrapped=True),
            "n4 belongs to cluster c-2. Next step: start it with --join and a new",
        ),
        (
            BootstrapInfo(N4.node, 4, initial_cluster=((N4.node, "d:4439"),)),
            "n4 is bootstrapping a new cluster. Next step: start",
        ),
    ],
)
def test_rejects_node_that_is_not_waiting_to_join(
    peer_response: BootstrapInfo | ConnectionError, expected: str
) -> None:
    endpoint = FakeEndpoint(peer_response, result=MemberChangeResponse.DONE)
    response = change_membership(endpoint)
    assert response.result == MemberChangeResponse.REJECTED
    assert expected in response.message
    assert endpoint.changes == []


def test_add_is_idempotent() -> None:
    endpoint = FakeEndpoint(
        BootstrapInfo(N4.node, 4, "c-1", bootstrapped=True),
        BootstrapInfo(N4.node, 4, "c-1"),
        result=MemberChangeResponse.DONE,
    )
    assert change_membership(endpoint).result == MemberChangeResponse.DONE


def test_rejects_malformed_request() -> None:
    for request in (MemberChangeRequest(), MemberChangeRequest(remove=""), MemberChangeRequest(promote="no name")):
        with pytest.raises(ValueError, match=r"invalid node name|unsupported membership change"):
            change_membership(FakeEndpoint(result=MemberChangeResponse.DONE), request)


async def test_reports_no_leader_before_joining_cluster() -> None:
    endpoint = FakeEndpoint(result=MemberChangeResponse.DONE)
    endpoint.wait_reason = "waiting for n2 to bootstrap"
    response = await admin_service(WriteOnce(), endpoint).change_membership(ADD_REQUEST)
    assert response.result == MemberChangeResponse.NO_LEADER
    assert response.message == "this node has not joined a cluster yet: waiting for n2 to bootstrap"
