"""The admin operations of a standalone gateway, which calls the ``Admin`` service of a node with its own token."""

from collections.abc import Iterator
from contextlib import contextmanager

from durable_streams_client import errors
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.gateway.errors import to_exception
from durable_streams_proto.v1.admin_pb2 import StatusRequest, StatusResponse
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse

STATUS_TIMEOUT_S = 9.0
"""Timeout of a status request, including retries. A node responds within 8.5 s even if other shards hang."""
CHANGE_TIMEOUT_S = 15.0
"""Timeout of a membership change, including retries."""


class RemoteAdmin:
    """The implementation of ``ClusterAdmin`` that forwards to the cluster. The caller must be authorized already."""

    def __init__(self, transport: GrpcTransport) -> None:
        self._transport = transport

    async def status(self, *, members_only: bool, shard: int | None = None) -> StatusResponse:
        """Return the status that any reachable node reports."""
        request = StatusRequest(members_only=members_only, shard=shard)
        with _as_cluster_errors():
            return await self._transport.cluster_status(request, STATUS_TIMEOUT_S)

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Execute a membership change through any reachable node."""
        with _as_cluster_errors():
            return await self._transport.change_membership(request, CHANGE_TIMEOUT_S)


@contextmanager
def _as_cluster_errors() -> Iterator[None]:
    try:
        yield
    except errors.DurableStreamError as error:
        raise to_exception(error) from error
