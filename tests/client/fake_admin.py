"""Fake nodes that serve the Admin service with scripted responses."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from durable_streams_client.admin.client import USAGE_PAGE_SIZE
from durable_streams_proto.v1.admin_pb2 import (
    DiagnoseRequest,
    DiagnoseResponse,
    MemberStatus,
    OwnerUsage,
    SetWriteModeRequest,
    SetWriteModeResponse,
    ShardWriteMode,
    StatusRequest,
    StatusResponse,
    UsageRequest,
    UsageResponse,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeRequest, MemberChangeResponse, NodeStatusResponse

N1 = Member(node="n1", instance_id=2**63 - 25, address="10.0.0.1:4439", voter=True)
N2 = Member(node="n2", instance_id=2, address="10.0.0.2:4439", voter=True)
N3 = Member(node="n3", instance_id=3, address="[fd00::3]:4439", auto_promote=True)
GIB = 2**30


def status(*, leader_confirmed: bool = True) -> StatusResponse:
    """Return the status of a cluster with a leader, an unreachable voter and a learner that is catching up."""
    leader = NodeStatusResponse(
        node="n1",
        version="0.1.0",
        role=NodeStatusResponse.LEADER,
        term=7,
        leader="n1",
        first_index=100,
        last_index=1205,
        committed_index=1204,
        applied_index=1204,
        disk_free_bytes=20 * GIB,
        disk_size_bytes=100 * GIB,
        write_mode="writable",
    )
    learner = NodeStatusResponse(
        node="n3",
        version="0.1.0",
        role=NodeStatusResponse.FOLLOWER,
        term=7,
        leader="n1",
        first_index=1,
        last_index=900,
        committed_index=900,
        applied_index=880,
        not_ready=["leader: follower in term 7, no leader"],
    )
    rows = [
        MemberStatus(member=N1, reachable=True, report=leader, lag=0),
        MemberStatus(member=N2, error="10.0.0.2:4439: no answer within 2 s", match_index=1200, lag=4),
        MemberStatus(member=N3, reachable=True, report=learner, match_index=900, lag=304),
    ]
    return StatusResponse(cluster="c-1", leader="n1", term=7, leader_confirmed=leader_confirmed, members=rows)


class FakeAdminNode(AdminServicer):
    """A fake node that returns ``replies`` in order and repeats the last. A status code aborts the call."""

    def __init__(
        self, *replies: MemberChangeResponse | grpc.StatusCode, status_response: StatusResponse | None = None
    ) -> None:
        self.replies = list(replies)
        self.status_response = status_response
        self.change_requests: list[MemberChangeRequest] = []
        self.status_requests: list[StatusRequest] = []
        self.mode_requests: list[SetWriteModeRequest] = []
        self.shard_modes = [ShardWriteMode(mode="writable")]
        self.target = ""
        self.owners: list[OwnerUsage] = []
        """The usage of each owner, sorted by name."""

    def Status(self, request: StatusRequest, context: Any) -> StatusResponse:  # noqa: N802
        self.status_requests.append(request)
        if self.status_response is None:
            context.abort(grpc.StatusCode.UNAVAILABLE, "this node has not joined a cluster yet: waits for n2")
        assert self.status_response is not None
        return self.status_response

    def SetWriteMode(self, request: SetWriteModeRequest, context: Any) -> SetWriteModeResponse:  # noqa: N802
        self.mode_requests.append(request)
        return SetWriteModeResponse(shards=self.shard_modes)

    def Usage(self, request: UsageRequest, context: Any) -> UsageResponse:  # noqa: N802
        remaining = [usage for usage in self.owners if usage.owner > request.after]
        return UsageResponse(owners=remaining[:USAGE_PAGE_SIZE])

    def Diagnose(self, request: DiagnoseRequest, context: Any) -> DiagnoseResponse:  # noqa: N802
        return DiagnoseResponse(files={"log.txt": "all is well\n", "../evil": "x"})

    def ChangeMembership(self, request: MemberChangeRequest, context: Any) -> MemberChangeResponse:  # noqa: N802
        self.change_requests.append(request)
        reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
        if isinstance(reply, grpc.StatusCode):
            context.abort(reply, "injected failure")
        assert isinstance(reply, MemberChangeResponse)
        return reply


@contextlib.contextmanager
def serve_nodes(*nodes: FakeAdminNode) -> Iterator[str]:
    """Serve the nodes, and yield a ``--target`` value that lists them in order."""
    servers = []
    for node in nodes:
        server = grpc.server(ThreadPoolExecutor(2))
        add_AdminServicer_to_server(node, server)
        node.target = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        servers.append(server)
    try:
        yield ",".join(node.target for node in nodes)
    finally:
        for server in servers:
            server.stop(None).wait()
