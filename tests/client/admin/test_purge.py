"""A member counts as purged only if it reports the requested purge as complete."""

import pytest

from durable_streams_client.admin.purge import describe_progress
from durable_streams_proto.v1.admin_pb2 import MemberStatus, PurgeResponse, ShardPurge, StatusResponse
from durable_streams_proto.v1.peer_pb2 import ErasureStatus, Member, NodeStatusResponse


def member(completed: int, *, leader: str = "n1", is_reachable: bool = True) -> MemberStatus:
    report = NodeStatusResponse(leader=leader, erasure=ErasureStatus(completed_purge=completed))
    return MemberStatus(member=Member(node="n1"), reachable=is_reachable, report=report)


@pytest.mark.parametrize(
    ("requested", "row", "state"),
    [
        (2, member(1), "running"),
        (2, member(2), "done"),
        (2, member(3), "done"),
        (0, member(1), "failed"),
        (2, member(1, leader=""), "failed"),
        (2, member(0, is_reachable=False), "failed"),
    ],
)
def test_reports_state_of_member(requested: int, row: MemberStatus, state: str) -> None:
    (progress,) = describe_progress(PurgeResponse(shards=[ShardPurge(number=requested)]), StatusResponse(members=[row]))
    assert (progress.member, progress.state) == ("n1", state)


def test_reports_shard_without_known_members_as_failed() -> None:
    purge = PurgeResponse(shards=[ShardPurge(number=1), ShardPurge(error="down")])
    shards = [StatusResponse(shard=0, members=[member(1)]), StatusResponse(shard=1, error="down")]
    assert list(describe_progress(purge, StatusResponse(shards=shards))) == [
        ("n1 (shard 0)", "done", ""),
        ("all members (shard 1)", "failed", "down"),
    ]
