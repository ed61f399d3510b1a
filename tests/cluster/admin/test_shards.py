"""Admin operations on several shards: dispatch, validation, and shards that are down."""

import asyncio

import pytest

from durable_streams_cluster.admin.shards import STATUS_TIMEOUT_S, RemoteShard, ShardAdmin, list_unused_prefixes
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import OutcomeUnknown
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1.admin_pb2 import MemberStatus, StatusResponse
from durable_streams_proto.v1.peer_pb2 import (
    BucketStatus,
    MemberChangeRequest,
    MemberChangeResponse,
    NodeStatusResponse,
)
from tests.cluster.admin.test_status import MEMBERS, FakePeerRpc, make_reporter, node_status

pytestmark = pytest.mark.loop("virtual")


class HangingCalls(SingleShardCalls):
    """The calls of shard 0 of two. Shard 1 never answers."""

    def __init__(self) -> None:
        super().__init__()
        self.slots = SlotMap.even(2)

    async def call[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request, *, timeout_s: float
    ) -> Response:
        await asyncio.sleep(timeout_s)
        raise OutcomeUnknown(f"shard {shard} did not answer")


def make_admin(peers: FakePeerRpc, problem: str = "") -> ShardAdmin:
    async def change_locally(_request: MemberChangeRequest) -> MemberChangeResponse:
        return MemberChangeResponse(result=MemberChangeResponse.DONE)

    return ShardAdmin(
        shards=HangingCalls(),
        reporter=make_reporter(peers),
        change_locally=change_locally,
        describe_remote=lambda _: RemoteShard("c-other", MEMBERS[:2], problem),
    )


@pytest.mark.parametrize(("problem", "duration_s"), [("", STATUS_TIMEOUT_S), ("shard 1 is unavailable", 0)])
async def test_queries_members_of_unusable_shard_directly(problem: str, duration_s: float) -> None:
    peers = FakePeerRpc(n2=node_status("n2", 9))
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    shard = await make_admin(peers, problem).status(members_only=False, shard=1)
    assert loop.time() - started_s == pytest.approx(duration_s)
    assert (shard.shard, shard.cluster, shard.term, shard.leader_confirmed) == (1, "c-other", 9, False)
    assert shard.error == (problem or "shard 1 did not answer")
    # The serving node is also named n1, but it is not that shard's member.
    assert [(row.member.node, row.reachable) for row in shard.members] == [("n1", False), ("n2", True)]
    assert {cluster for _, cluster in peers.requests} == {"c-other"}


async def test_status_of_all_shards_does_not_present_local_shard_as_the_cluster() -> None:
    status = await make_admin(FakePeerRpc(), "down").status(members_only=True, shard=None)
    assert [(shard.shard, len(shard.members)) for shard in status.shards] == [(0, len(MEMBERS)), (1, 2)]
    assert (status.leader, list(status.members), status.HasField("shard")) == ("", [], False)


@pytest.mark.parametrize(("shard", "message"), [(None, "is required"), (2, "between 0 and 1, not 2")])
async def test_rejects_change_without_valid_shard(shard: int | None, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        await make_admin(FakePeerRpc()).change_membership(MemberChangeRequest(remove="n2", shard=shard))


@pytest.mark.parametrize(
    ("shard", "problem", "result"), [(0, "down", "DONE"), (1, "down", "NO_LEADER"), (1, "", "UNKNOWN")]
)
async def test_change_has_unknown_outcome_only_if_it_was_sent(shard: int, problem: str, result: str) -> None:
    request = MemberChangeRequest(remove="n2", shard=shard)
    response = await make_admin(FakePeerRpc(), problem).change_membership(request)
    assert MemberChangeResponse.Result.Name(response.result) == result


def shard_with_bucket(prefix: str, inherited_objects: int = 0, *, leader_confirmed: bool = True) -> StatusResponse:
    bucket = BucketStatus(url="s3://b/p", prefix=prefix, inherited_objects=inherited_objects, old_prefixes=["old"])
    members = [MemberStatus(reachable=True, report=NodeStatusResponse(bucket=bucket)), MemberStatus(error="down")]
    return StatusResponse(leader_confirmed=leader_confirmed, members=members)


def test_old_prefix_is_unused_once_every_shard_has_taken_over_its_objects() -> None:
    assert list_unused_prefixes([shard_with_bucket("a"), shard_with_bucket("b")]) == ["s3://b/p/old"]


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(shard_with_bucket("b", inherited_objects=1), id="inherited objects"),
        pytest.param(shard_with_bucket("old"), id="no new claim"),
        pytest.param(shard_with_bucket("b", leader_confirmed=False), id="no leader"),
        pytest.param(StatusResponse(leader_confirmed=True), id="no report"),
    ],
)
def test_old_prefix_is_kept_while_another_shard_may_need_it(other: StatusResponse) -> None:
    assert list_unused_prefixes([shard_with_bucket("a"), other]) == []
