"""One-shot RPCs to a peer listener, each on its own connection: bootstrap, membership changes and status."""

import asyncio

from google.protobuf.message import DecodeError, Message

from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.connection import (
    BOOTSTRAP_REQUEST,
    MEMBER_CHANGE_REQUEST,
    RPC_RESPONSE,
    STATUS_REQUEST,
    OutboundConnection,
    encode_frame,
)
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
    request_to_wire,
)
from durable_streams_proto.v1.peer_pb2 import (
    BootstrapStatus,
    MemberChangeResponse,
    NodeStatusRequest,
    NodeStatusResponse,
)

BOOTSTRAP_TIMEOUT_S = 2.0
CHANGE_TIMEOUT_S = 20.0
STATUS_TIMEOUT_S = 2.0
"""RPC timeouts. A membership change takes longer because it may have to wait for another one in flight."""


class PeerRpcClient:
    """The implementation of ``PeerRpc``. Every failure is raised as a ConnectionError that names the cause."""

    def __init__(self, limits: PeerLimits, certificates: TlsReloader | None = None) -> None:
        """Create a client. If ``certificates`` is None, mutual TLS is disabled."""
        self._limits = limits
        self._certificates = certificates

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        """Exchange bootstrap information with the node at ``address``."""
        response = await self._call(address, BOOTSTRAP_REQUEST, bootstrap_info_to_wire(info), BOOTSTRAP_TIMEOUT_S)
        try:
            return bootstrap_info_from_wire(BootstrapStatus.FromString(response))
        except (ValueError, DecodeError) as error:
            raise ConnectionError(f"{address}: {error}") from error

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        """Request a membership change."""
        message = request_to_wire(request, cluster, forwarded=forwarded)
        return MemberChangeResponse.FromString(
            await self._call(address, MEMBER_CHANGE_REQUEST, message, CHANGE_TIMEOUT_S)
        )

    async def get_status(self, address: str, cluster: str) -> NodeStatusResponse:
        """Return the status of a node of ``cluster``. ``STATUS_TIMEOUT_S`` also covers the lookup and the connect."""
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_S):
                return NodeStatusResponse.FromString(
                    await self._call(address, STATUS_REQUEST, NodeStatusRequest(cluster=cluster), 2 * STATUS_TIMEOUT_S)
                )
        except TimeoutError as error:
            raise ConnectionError(f"{address}: no response within {STATUS_TIMEOUT_S:g} s") from error

    async def _call(self, address: str, kind: int, request: Message, timeout_s: float) -> bytes:
        connection = OutboundConnection(self._limits, RPC_RESPONSE)
        frame = encode_frame(kind, request.SerializeToString())
        try:
            response = await connection.open(address, self._certificates, frame, timeout_s)
        except ConnectionError as error:
            raise ConnectionError(f"{address}: {error}") from error
        connection.close("")
        return response
