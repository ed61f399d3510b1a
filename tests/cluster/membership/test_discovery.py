"""Tests for rediscovering members through seed addresses after all nodes have moved."""

import asyncio
from collections.abc import Mapping

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.membership.discovery import rediscover_members
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse

pytestmark = pytest.mark.loop("virtual")

N1, N2, N3 = (NodeId(f"n{number}") for number in range(1, 4))
LOCAL_INFO = BootstrapInfo(N1, 1, "c-1", bootstrapped=True)
OLD_ADDRESSES = {N2: parse_address("old:2"), N3: parse_address("old:3")}


class FakeTransport:
    """The subset of the peer transport that discovery uses."""

    def __init__(self, addresses: Mapping[NodeId, Address] = OLD_ADDRESSES) -> None:
        self.addresses = dict(addresses)
        self.connected: set[NodeId] = set()
        self.discovered: list[PeerIdentity] = []
        self.conflicts: list[str] = []

    def is_connected(self, node: NodeId) -> bool:
        return node in self.connected

    def add_discovered_peer(self, peer: PeerIdentity) -> None:
        self.discovered.append(peer)
        self.addresses[peer.node] = parse_address(peer.address)


class FakeRpcClient:
    def __init__(self, listening: dict[str, BootstrapInfo]) -> None:
        self.listening = listening
        self.probed: list[str] = []

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        assert info == LOCAL_INFO
        self.probed.append(address)
        if address not in self.listening:
            raise ConnectionError(f"{address}: connection refused")
        return self.listening[address]

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        raise AssertionError(f"discovery must not request a membership change from {address}")


def start_discovery(seeds: list[str], rpc: FakeRpcClient, transport: FakeTransport) -> asyncio.Task[None]:
    rejections = {22: "n2 was wiped"}
    return asyncio.create_task(
        rediscover_members(
            seeds,
            local_info=LOCAL_INFO,
            rpc=rpc,
            transport=transport,
            accept=lambda peer: rejections.get(peer.instance_id),
            on_conflict=transport.conflicts.append,
        )
    )


async def test_finds_members_at_new_addresses() -> None:
    rpc = FakeRpcClient({"new:2": BootstrapInfo(N2, 2, "c-1", bootstrapped=True)})
    transport = FakeTransport()
    discovery = start_discovery(["new:2", "new:3"], rpc, transport)
    await asyncio.sleep(10)
    assert transport.discovered == [PeerIdentity("c-1", N2, 2, "new:2")]
    assert rpc.probed.count("new:2") == 1
    assert 8 <= rpc.probed.count("new:3") <= 12, "an unreachable seed must be retried"
    rpc.listening["new:3"] = BootstrapInfo(N3, 3, "c-1", bootstrapped=True)
    await discovery
    assert transport.discovered[1:] == [PeerIdentity("c-1", N3, 3, "new:3")]


async def test_sends_no_probes_if_no_member_moved() -> None:
    rpc = FakeRpcClient({})
    transport = FakeTransport()
    await start_discovery(["old:3", "old:2"], rpc, transport)
    await start_discovery([], rpc, transport)
    transport.connected = {N2, N3}
    await start_discovery(["new:2"], rpc, transport)
    assert not rpc.probed


async def test_stops_when_all_peers_are_connected() -> None:
    rpc = FakeRpcClient({})
    transport = FakeTransport()
    discovery = start_discovery(["new:2"], rpc, transport)
    await asyncio.sleep(5)
    assert not discovery.done()
    transport.connected = {N2, N3}
    await discovery
    assert not transport.discovered


async def test_node_without_known_peers_finds_a_member() -> None:
    """The node joined, stopped before it received the log, and then moved, so no member can dial it."""
    transport = FakeTransport({})
    await start_discovery(
        ["any:1"], FakeRpcClient({"any:1": BootstrapInfo(N3, 3, "c-1", bootstrapped=True)}), transport
    )
    assert transport.discovered == [PeerIdentity("c-1", N3, 3, "any:1")]


async def test_ignores_nodes_that_fail_validation() -> None:
    rpc = FakeRpcClient(
        {
            "itself:1": BootstrapInfo(N1, 1, "c-1", bootstrapped=True),
            "wiped:2": BootstrapInfo(N2, 22, "c-1", bootstrapped=True),
            "other:3": BootstrapInfo(N3, 3, "c-2", bootstrapped=True),
        }
    )
    transport = FakeTransport()
    discovery = start_discovery([*rpc.listening], rpc, transport)
    await asyncio.sleep(5)
    discovery.cancel()
    assert not transport.discovered
    rpc.listening["empty:3"] = BootstrapInfo(N3, 3)
    discovery = start_discovery(["empty:3"], rpc, transport)
    await asyncio.sleep(5)
    assert not transport.discovered
    rpc.listening["empty:3"] = BootstrapInfo(N3, 3, "c-1", bootstrapped=True)
    await discovery
    assert transport.discovered == [PeerIdentity("c-1", N3, 3, "empty:3")]


async def test_reports_conflict_while_seed_belongs_to_another_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rpc = FakeRpcClient({"other:3": BootstrapInfo(N3, 3, "c-2", bootstrapped=True)})
    transport = FakeTransport()
    discovery = start_discovery(["other:3"], rpc, transport)
    await asyncio.sleep(10)
    assert set(transport.conflicts) == {caplog.records[0].fields["error"]}  # type: ignore[attr-defined]
    rpc.listening["other:3"] = BootstrapInfo(N3, 33, "c-1", bootstrapped=True)  # The node was wiped and has joined.
    await discovery
    assert not transport.conflicts[-1]
    (error,) = (record.fields["error"] for record in caplog.records)  # type: ignore[attr-defined]
    assert "seed address other:3 belongs to cluster c-2, but this node belongs to cluster c-1" in error


async def test_keeps_address_of_connected_member() -> None:
    transport = FakeTransport()
    transport.connected = {N2}
    await start_discovery(
        ["new:2"], FakeRpcClient({"new:2": BootstrapInfo(N2, 2, "c-1", bootstrapped=True)}), transport
    )
    assert not transport.discovered
