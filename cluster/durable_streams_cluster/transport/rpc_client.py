"""One-shot RPCs to a peer listener, each on its own connection: bootstrap, membership changes and status."""

import asyncio
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError, Message

from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.connection import (
    ANSWER,
    CHANGE,
    INTRODUCE,
    REFUSED,
    REPORT,
    Connection,
    dial,
    frame,
)
from durable_streams_cluster.transport.rpc_codec import Asked, said_from_wire, said_to_wire, wish_to_wire
from durable_streams_proto.v1.peer_pb2 import (
    BootstrapStatus,
    MemberChangeResponse,
    NodeStatusRequest,
    NodeStatusResponse,
)

INTRODUCE_S = 2.0
CHANGE_S = 20.0
REPORT_S = 2.0
"""RPC timeouts. A membership change takes longer because it may have to wait for another one in flight."""


class PeerRpcClient:
    """The implementation of ``PeerRpc``. Every failure is raised as a ConnectionError that names the cause."""

    def __init__(self, limits: PeerLimits, certificates: Certificates | None = None) -> None:
        """Create a client. If ``certificates`` is None, mutual TLS is disabled."""
        self._limits = limits
        self._certificates = certificates

    async def introduce(self, address: str, said: Said) -> Said:
        """Exchange bootstrap information with the node at ``address``."""
        answer = await self._ask(address, INTRODUCE, said_to_wire(said), INTRODUCE_S)
        try:
            return said_from_wire(BootstrapStatus.FromString(answer))
        except (ValueError, DecodeError) as error:
            raise ConnectionError(f"{address}: {error}") from error

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        """Request a membership change."""
        question = wish_to_wire(wish, cluster, handed_on=handed_on)
        return MemberChangeResponse.FromString(await self._ask(address, CHANGE, question, CHANGE_S))

    async def report(self, address: str, cluster: str) -> NodeStatusResponse:
        """Return the status of a node of ``cluster``. ``REPORT_S`` also covers the lookup and the connect."""
        try:
            async with asyncio.timeout(REPORT_S):
                return NodeStatusResponse.FromString(
                    await self._ask(address, REPORT, NodeStatusRequest(cluster=cluster), 2 * REPORT_S)
                )
        except TimeoutError as error:
            raise ConnectionError(f"{address}: no response within {REPORT_S:g} s") from error

    async def _ask(self, address: str, kind: int, question: Message, timeout_s: float) -> bytes:
        try:
            made, certificates = partial(_Question, self._limits), self._certificates
            asked = await dial(parse_address(address), INTRODUCE_S, made, certificates)
        except (OSError, ValueError) as error:
            raise ConnectionError(f"{address}: {str(error) or 'connect timed out'}") from error
        try:
            asked.write([frame(kind, question.SerializeToString())])
            either: set[asyncio.Future[Any]] = {asked.answer, asked.ended}
            done, _ = await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if asked.answer in done:
                return asked.answer.result()
            reason = asked.ended.result() if done else f"no response within {timeout_s:g} s"
            raise ConnectionError(f"{address}: {reason}")
        finally:
            asked.end("")


class _Question(Connection):
    def __init__(self, limits: PeerLimits) -> None:
        super().__init__(limits)
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def take(self, kind: int, body: bytes) -> None:
        if kind == REFUSED:
            self.end(body.decode("ascii", "replace"))
        elif kind == ANSWER and not self.answer.done():
            self.answer.set_result(body)
