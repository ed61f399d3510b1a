"""Membership changes with ``--shard all``, against a fake node."""

import json
from typing import Any

import pytest

from durable_streams_client.cli import main as command
from durable_streams_proto.v1.admin_pb2 import StatusRequest, StatusResponse
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from tests.client.fake_admin import FakeAdminNode, serve_nodes, status


class TwoShardNode(FakeAdminNode):
    """A fake node that applies transfers and removals. Initially, n1 leads shard 0 and n2 leads shard 1."""

    def __init__(self, rejecting_shard: int | None = None) -> None:
        super().__init__()
        self.rejecting_shard = rejecting_shard
        self.shards = [status(), status()]
        self.shards[1].leader = "n2"

    def Status(self, request: StatusRequest, context: Any) -> StatusResponse:  # noqa: N802
        if request.HasField("shard"):
            return self.shards[request.shard]
        return StatusResponse(leader_confirmed=True, shards=self.shards)

    def ChangeMembership(self, request: MemberChangeRequest, context: Any) -> MemberChangeResponse:  # noqa: N802
        if request.shard == self.rejecting_shard:
            return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="too few voters")
        self.change_requests.append(request)
        shard = self.shards[request.shard]
        if request.HasField("transfer"):
            shard.leader = request.transfer or "n3"
        if request.remove:
            shard.members.remove(next(row for row in shard.members if row.member.node == request.remove))
        return MemberChangeResponse(result=MemberChangeResponse.DONE, members=[row.member for row in shard.members])


def run(node: FakeAdminNode, *argv: str) -> int:
    with serve_nodes(node) as target:
        return command.main(["admin", *argv, "--shard", "all", "--target", target], {})


def test_removal_continues_after_a_failure_and_can_be_repeated(capsys: pytest.CaptureFixture[str]) -> None:
    node = TwoShardNode(rejecting_shard=0)
    assert run(node, "remove", "n3", "-o", "json") == 1
    out, err = capsys.readouterr()
    assert [shard["error"] for shard in json.loads(out)["shards"]] == ["too few voters", None]
    assert "remove failed on shard 0. Next step" in err
    node.rejecting_shard = None
    assert run(node, "remove", "n3") == 0
    assert "shard 1: n3 is not a member" in capsys.readouterr().out
    assert [request.shard for request in node.change_requests] == [1, 0]


def test_add_derives_the_peer_port_of_each_shard() -> None:
    node = TwoShardNode()
    assert run(node, "add", "n4=[fd00::4]:4439") == 0
    addresses = {request.shard: request.join.address for request in node.change_requests}
    assert addresses == {0: "[fd00::4]:4439", 1: "[fd00::4]:4639"}


def test_transfer_moves_only_the_leaders_of_the_given_node() -> None:
    node = TwoShardNode()
    for _ in range(2):
        assert run(node, "transfer", "--from", "n2") == 0
    assert [request.shard for request in node.change_requests] == [1]


def test_all_covers_the_only_shard() -> None:
    node = FakeAdminNode(MemberChangeResponse(result=MemberChangeResponse.DONE), status_response=status())
    assert run(node, "promote", "n3") == 0
    assert node.change_requests == [MemberChangeRequest(promote="n3", shard=0)]
