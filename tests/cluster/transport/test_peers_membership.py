"""Tests for adding and removing peers while the transport runs, and for one-shot RPCs."""

import asyncio
import contextlib
import threading

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MAX_PEERS, PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.raft import Remove
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.connection import (
    BOOTSTRAP_REQUEST,
    HELLO,
    MEMBER_CHANGE_REQUEST,
    PAYLOAD,
    REJECTED,
    RPC_RESPONSE,
    STATUS_REQUEST,
    encode_frame,
)
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity, RejectionReason
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from durable_streams_cluster.transport.rpc_codec import MembershipRequest, bootstrap_info_to_wire
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_proto.v1.peer_pb2 import BootstrapStatus, MemberChangeResponse, NodeStatusResponse
from tests.cluster.transport.fake_peer import dial, hello_frame, read_frame
from tests.cluster.transport.harness import UNREACHABLE, Node, connected, started

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

N2 = NodeId("n2")


class RecordingRpcHandler:
    """An RPC handler that records requests and returns fixed responses."""

    def __init__(self, info: BootstrapInfo) -> None:
        self.local_info = info
        self.received: list[BootstrapInfo] = []
        self.changes: list[tuple[MembershipRequest, str, bool]] = []

    def on_bootstrap_info(self, info: BootstrapInfo) -> BootstrapInfo:
        self.received.append(info)
        return self.local_info

    async def change_membership(
        self, request: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        self.changes.append((request, cluster, forwarded))
        return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="not today")

    def get_status(self, cluster: str) -> NodeStatusResponse:
        raise RuntimeError("injected failure")


async def test_dials_members_and_drops_former_members() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    three = Node("n3")
    async with connected(one, two), started(three):
        one.transport.set_members({three.id: three.address})
        three.transport.set_members({one.id: one.address})
        await one.until(lambda: one.is_connected(three))
        assert list(one.transport.addresses) == ["n3"]
        assert not one.send(two, b"dropped")
        assert one.send(three, b"hello")
        await three.until(lambda: three.received[one.id] == [b"hello"])
        await one.until(lambda: "n2" in one.lost)
        one.transport.set_members({three.id: three.address})
        assert one.send(three, b"again"), "an unchanged member must keep its connections"
        await three.until(lambda: len(three.received[one.id]) == 2)


async def test_set_members_updates_address() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    moved = Node("n2", "n1")
    async with connected(one, two), started(moved):
        one.connected.clear()
        one.transport.set_members({moved.id: moved.address})
        await one.until(lambda: len(one.connected) == len(Lane))
        assert one.send(moved, b"here")
        await moved.until(lambda: moved.received[one.id] == [b"here"])


async def test_unjoined_node_rejects_handshakes_but_serves_rpcs() -> None:
    info = BootstrapInfo(NodeId("n1"), 1)
    handler = RecordingRpcHandler(info)
    one = Node("n1", cluster="", rpc_handler=handler)
    two = Node("n2", "n1")
    async with started(one, two):
        await two.until(lambda: two.error("n1") == "rejected: cluster: this node has not joined a cluster yet")
        other = BootstrapInfo(N2, 2, "c1", bootstrapped=True)
        client = PeerRpcClient(PeerLimits())
        assert await client.exchange_bootstrap_info(str(one.address), other) == info
        assert handler.received == [other]
        response = await client.change_membership(str(one.address), Remove(N2), "c1", forwarded=True)
        assert (response.message, handler.changes) == ("not today", [(Remove(N2), "c1", True)])
        # After the node joins the cluster, connections succeed.
        one.join_cluster(two)
        await one.until(lambda: one.is_connected(two))
        await two.until(lambda: two.is_connected(one))


async def test_closes_connection_after_rpc_response() -> None:
    info = BootstrapInfo(NodeId("n1"), 1)
    one = Node("n1", cluster="", rpc_handler=RecordingRpcHandler(info))
    async with started(one):
        reader, writer = await dial(
            one.address, encode_frame(BOOTSTRAP_REQUEST, bootstrap_info_to_wire(info).SerializeToString())
        )
        assert (await read_frame(reader))[0] == RPC_RESPONSE
        assert await reader.read() == b""
        writer.close()


async def test_rejects_invalid_rpc_requests() -> None:
    one = Node("n1", rpc_handler=RecordingRpcHandler(BootstrapInfo(NodeId("n1"), 1)))
    async with started(one):
        for kind, body, expected in (
            (
                BOOTSTRAP_REQUEST,
                BootstrapStatus(node="n 1", instance_id=1).SerializeToString(),
                "invalid node name",
            ),
            (MEMBER_CHANGE_REQUEST, b"", "unsupported membership change"),
            (STATUS_REQUEST, b"\xff", "cannot decode RPC request"),
            (STATUS_REQUEST, b"", "internal error: RuntimeError"),
        ):
            reader, writer = await dial(one.address, encode_frame(kind, body))
            response_kind, response_body = await read_frame(reader)
            assert (response_kind, response_body.decode()[: len(expected)]) == (REJECTED, expected)
            assert await reader.read() == b""
            writer.close()
        for data in (encode_frame(99), encode_frame(PAYLOAD, b"x"), b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\0"):
            reader, writer = await dial(one.address, data)
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()


async def test_failed_rpc_raises_connection_error() -> None:
    client = PeerRpcClient(PeerLimits())
    info = BootstrapInfo(NodeId("n1"), 1)
    for address in ("127.0.0.1:1", "nowhere", "no-such-host.invalid:1"):
        with pytest.raises(ConnectionError, match=r"^(127|nowhere|no-such)"):
            await client.exchange_bootstrap_info(address, info)
        with pytest.raises(ConnectionError, match=r"^(127|nowhere|no-such)"):
            await client.change_membership(address, Remove(N2), "")
    rejecting = Node("n1")
    async with started(rejecting):
        with pytest.raises(ConnectionError, match="RPCs are not supported"):
            await client.exchange_bootstrap_info(str(rejecting.address), info)


async def test_dials_unknown_peer_that_advertises_address() -> None:
    one = Node("n1")
    added = Node("n4", cluster="")
    silent = Node("n5", "n1")
    async with started(one, added, silent):
        added.join_cluster(one)
        silent.dial(one)
        await one.until(lambda: added.id in one.transport.addresses and one.is_connected(added))
        assert one.send(added, b"welcome")
        await added.until(lambda: added.received[one.id] == [b"welcome"])
        assert one.moved == [("n4", str(added.address))], "expected one report for both lanes"
        await silent.until(lambda: silent.is_connected(one))
        assert silent.id not in one.transport.addresses


async def test_redials_peer_that_advertises_new_address() -> None:
    one = Node("n1", "n2")
    moved = Node("n2", cluster="")
    async with started(one, moved):
        one.transport.update_address(N2, UNREACHABLE)
        moved.join_cluster(one)
        await one.until(lambda: one.is_connected(moved))
        assert one.transport.addresses == {N2: moved.address}
        assert one.moved == [(N2, str(moved.address))]


async def test_disconnects_former_member_with_reason() -> None:
    removed: set[str] = set()
    rejection = HandshakeError(RejectionReason.INSTANCE_ID, "it was removed")
    one = Node("n1", "n2", "n3", accept=lambda identity: rejection if identity.node in removed else None)
    two = Node("n2", "n1")
    three = Node("n3", "n1")
    async with started(one, two, three):
        for node in (two, three):
            await node.until(lambda node=node: node.is_connected(one))  # type: ignore[misc]
            await one.until(lambda node=node: one.is_connected(node))  # type: ignore[misc]
        removed.add("n2")
        one.transport.set_members({three.id: three.address})
        two.send(one, b"small")
        two.send(one, b"large", Lane.BULK)
        expected = "rejected: instance_id: it was removed"
        await two.until(lambda: two.error("n1") == expected)
        assert one.received[two.id] == []
        assert three.send(one, b"still here")
        await one.until(lambda: one.received[three.id] == [b"still here"])


async def test_keeps_connected_peer_missing_from_membership() -> None:
    """Regression: a new member replayed a membership without the current leader, disconnected it, and stalled."""
    joined = Node("n1", cluster="")
    leader = Node("n2", cluster="")
    async with started(joined, leader):
        joined.join_cluster()
        leader.join_cluster(joined)
        await joined.until(lambda: "n2" in joined.transport.addresses and joined.is_connected(leader))
        joined.transport.set_members({NodeId("n3"): UNREACHABLE})
        assert list(joined.transport.addresses) == ["n3", "n2"]
        assert joined.send(leader, b"reply")
        await leader.until(lambda: leader.received[joined.id] == [b"reply"])


async def test_dials_at_most_max_peers() -> None:
    one = Node("n1")
    async with started(one):
        one.transport.set_members({NodeId(f"m{number}"): UNREACHABLE for number in range(MAX_PEERS - 1)})
        for number in range(3):
            identity = PeerIdentity("c1", NodeId(f"s{number}"), 1, "127.0.0.1:1")
            reader, writer = await dial(one.address, hello_frame(identity, one.id))
            assert (await read_frame(reader))[0] == HELLO
            writer.close()
        assert len(one.transport.addresses) == MAX_PEERS


async def test_membership_churn_leaks_no_tasks_or_threads() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        tasks = len(asyncio.all_tasks())
        threads = threading.active_count()
        for number in range(60):
            others = {NodeId(f"m{number}{index}"): Address("127.0.0.1", 1 + index) for index in range(4)}
            one.transport.set_members({two.id: two.address, **others})
            await asyncio.sleep(0)
            one.transport.set_members({two.id: two.address})
            await asyncio.sleep(0)
        assert list(one.transport.addresses) == ["n2"]
        async with asyncio.timeout(20):
            while len(asyncio.all_tasks()) > tasks:  # noqa: ASYNC110  # There is no event to wait for.
                await asyncio.sleep(0.01)
        assert threading.active_count() <= threads + 1, "only the DNS resolver thread may be added"
        assert one.send(two, b"still here")
        await two.until(lambda: two.received[one.id] == [b"still here"])
