"""Node discovery, identity probes and leader routing."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.grpc.discovery import (
    DISCOVERY_DELAY_S,
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    NodeDiscovery,
)
from durable_streams_client.transport.grpc.routing import FAILURE_COOLDOWN_S, STALE_GRACE_S, Routes, RoutingTable
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle

pytestmark = pytest.mark.loop("virtual")


def make_topology(
    responder: str, leader: str = "", cluster: str = "c-1", term: int = 1, **targets: str
) -> pb.TopologyResponse:
    nodes = [pb.Node(name=name, target=target) for name, target in targets.items()]
    return pb.TopologyResponse(cluster=cluster, node=responder, nodes=nodes, leader=leader, term=term)


class FakeWatch:
    """One fake ``WatchTopology`` call."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.responses: asyncio.Queue[Any] = asyncio.Queue()
        self.cancelled = False

    async def read(self) -> Any:
        response = await self.responses.get()
        if isinstance(response, grpc.StatusCode):
            raise AioRpcError(response, Metadata(), Metadata(), "injected failure")
        return response

    async def initial_metadata(self) -> Metadata:
        return Metadata()

    def cancel(self) -> None:
        self.cancelled = True


class World:
    """Discovery against fake nodes. ``first_responses`` holds each target's first response."""

    def __init__(self, *seeds: str) -> None:
        self.first_responses: dict[str, pb.TopologyResponse | grpc.StatusCode] = {}
        self.calls: list[FakeWatch] = []
        self.table = RoutingTable(seeds)
        self.routes = self.table.default
        self.discovery = NodeDiscovery(seeds, self.table, self._stub, tuple, lambda: 0.5)

    def _stub(self, target: str) -> Any:
        class Stub:
            @staticmethod
            def WatchTopology(request: object, **options: object) -> FakeWatch:  # noqa: N802
                call = FakeWatch(target)
                if (first := self.first_responses.get(target)) is not None:
                    call.responses.put_nowait(first)
                self.calls.append(call)
                return call

        return Stub

    @property
    def called_targets(self) -> list[str]:
        return [call.target for call in self.calls]

    async def start(self) -> FakeWatch:
        """Start discovery, and return its long-lived watch call."""
        self.discovery.start()
        self.discovery.start()
        await asyncio.sleep(DISCOVERY_DELAY_S)
        await settle()
        return self.calls[0]


@asynccontextmanager
async def discovering(*seeds: str) -> AsyncIterator[World]:
    world = World(*seeds)
    yield world
    await world.discovery.aclose()
    assert all(call.cancelled for call in world.calls)


TARGETS: Mapping[str, str] = {"n1": "10.0.0.1:1", "n2": "10.0.0.2:1", "n3": "10.0.0.3:1"}


async def test_probes_advertised_nodes_before_use() -> None:
    async with discovering("db:1") as world:
        for name in ("n2", "n3"):
            world.first_responses[TARGETS[name]] = make_topology(name, "n2", **TARGETS)
        call = await world.start()
        assert world.called_targets == ["db:1"]
        call.responses.put_nowait(make_topology("n1", "n2", **TARGETS))
        await settle()
        # n1 is reached only through the seed address.
        assert sorted(world.called_targets[1:]) == ["10.0.0.2:1", "10.0.0.3:1"]
        assert world.routes.leader == "10.0.0.2:1"
        assert world.routes.choose_for_writes(0) == "10.0.0.2:1"
        assert world.routes.choose(0) == "db:1"
        world.routes.mark_failed("db:1", 0)
        assert world.routes.choose(0) in ("10.0.0.2:1", "10.0.0.3:1")
        # A leader change triggers no new probes.
        call.responses.put_nowait(make_topology("n1", "n1", term=2, **TARGETS))
        await settle()
        assert world.routes.leader == "db:1"
        assert len(world.calls) == 3


async def test_ignores_target_with_wrong_identity() -> None:
    async with discovering("db:1") as world:
        world.first_responses[TARGETS["n2"]] = make_topology(
            "n2", "n2", cluster="c-2", n2=TARGETS["n2"]
        )  # Another cluster.
        world.first_responses[TARGETS["n3"]] = make_topology("n9", "n2", **TARGETS)  # Another node.
        call = await world.start()
        call.responses.put_nowait(make_topology("n1", "n2", **TARGETS))
        await settle()
        assert sorted(world.called_targets[1:]) == ["10.0.0.2:1", "10.0.0.3:1"]
        assert world.routes.leader is None
        world.routes.mark_failed("db:1", 0)
        assert world.routes.choose(0.1) == "db:1", "no other target may have been added"
        # The target is probed again later, because the mismatch may have been caught during a change.
        world.first_responses[TARGETS["n2"]] = make_topology("n2", "n2", **TARGETS)
        await asyncio.sleep(PROBE_INTERVAL_S)
        call.responses.put_nowait(make_topology("n1", "n3", **TARGETS))
        call.responses.put_nowait(make_topology("n1", "n2", **TARGETS))
        await settle()
        assert world.routes.leader == "10.0.0.2:1"


async def test_probe_times_out() -> None:
    async with discovering("db:1") as world:
        world.first_responses[TARGETS["n3"]] = grpc.StatusCode.UNAVAILABLE
        call = await world.start()
        call.responses.put_nowait(make_topology("n1", "n2", **TARGETS))
        await settle()
        await asyncio.sleep(PROBE_TIMEOUT_S)
        await settle()
        assert all(probe.cancelled for probe in world.calls[1:])
        assert world.routes.leader is None


async def test_prefers_seeds_to_advertised_addresses() -> None:
    async with discovering("a:1", "b:1", "down:1") as world:
        world.first_responses["b:1"] = make_topology("n2", "n3", **TARGETS)
        call = await world.start()
        world.first_responses[TARGETS["n3"]] = make_topology("n3", "n3", **TARGETS)
        call.responses.put_nowait(make_topology("n1", "n3", **TARGETS))
        await settle()
        # The seeds are probed first, then n3, which is not a seed. A dead seed delays this only until its probe
        # times out.
        assert world.called_targets == ["a:1", "b:1", "down:1"]
        await asyncio.sleep(PROBE_TIMEOUT_S)
        await settle()
        assert world.called_targets == ["a:1", "b:1", "down:1", TARGETS["n3"]]
        assert world.routes.leader == TARGETS["n3"]


async def test_follows_address_change() -> None:
    async with discovering("db:1") as world:
        world.first_responses[TARGETS["n2"]] = make_topology("n2", "n2", **TARGETS)
        call = await world.start()
        call.responses.put_nowait(make_topology("n1", "n2", n1=TARGETS["n1"], n2=TARGETS["n2"]))
        await settle()
        world.first_responses["10.0.0.22:1"] = make_topology("n2", "n2", n2="10.0.0.22:1")
        call.responses.put_nowait(make_topology("n1", "n2", n1=TARGETS["n1"], n2="10.0.0.22:1"))
        await settle()
        assert world.routes.leader == "10.0.0.22:1"


async def start_cluster(world: World) -> dict[str, FakeWatch]:
    """Start discovery of three seeds that n1 leads in term 1, and return the watch of each node."""
    for name, target in TARGETS.items():
        world.first_responses[target] = make_topology(name, "n1", **TARGETS)
    await world.start()
    return dict(zip(TARGETS, world.calls, strict=True))


async def wait_on(routes: Routes, target: str) -> None:
    async with routes.interrupt_if_stale(target):
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    "reports",
    [
        [make_topology("n2", "n2", term=2, **TARGETS)],
        [make_topology("n1", "", **TARGETS), make_topology("n3", "n2", term=2, **TARGETS)],
    ],
    ids=["frozen", "stepped down"],
)
async def test_leaves_leader_that_was_replaced(reports: list[pb.TopologyResponse]) -> None:
    """Regression: discovery watched only one node, so it never learned of a new leader if that node was cut off."""
    async with discovering(*TARGETS.values()) as world:
        watches = await start_cluster(world)
        call = asyncio.ensure_future(wait_on(world.routes, TARGETS["n1"]))
        for report in reports:
            watches[report.node].responses.put_nowait(report)
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(call, 2 * STALE_GRACE_S)
        assert world.routes.leader == TARGETS["n2"]
        assert world.routes.choose(0) != TARGETS["n1"]


@pytest.mark.parametrize(
    "report",
    [make_topology("n2", "", **TARGETS), make_topology("n1", "n1", n1=TARGETS["n1"], n3=TARGETS["n3"])],
    ids=["has no leader", "not listed by the leader"],
)
async def test_leaves_follower_that_is_cut_off_until_it_returns(report: pb.TopologyResponse) -> None:
    async with discovering(*TARGETS.values()) as world:
        watches = await start_cluster(world)
        world.routes.mark_failed(TARGETS["n1"], 0)
        watches[report.node].responses.put_nowait(report)
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(wait_on(world.routes, TARGETS["n2"]), 2 * STALE_GRACE_S)
        assert world.routes.choose(0) == TARGETS["n3"]
        watches[report.node].responses.put_nowait(make_topology(report.node, "n1", **TARGETS))
        await settle()
        assert world.routes.choose(0) == TARGETS["n2"]


async def test_calls_wait_for_election_after_leader_crash() -> None:
    async with discovering(*TARGETS.values()) as world:
        watches = await start_cluster(world)
        world.first_responses[TARGETS["n1"]] = grpc.StatusCode.UNAVAILABLE
        watches["n1"].responses.put_nowait(grpc.StatusCode.UNAVAILABLE)
        watches["n2"].responses.put_nowait(make_topology("n2", "", **TARGETS))  # n3 still names the dead leader.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wait_on(world.routes, TARGETS["n2"]), 10)
        assert world.routes.leader is None
        assert world.called_targets.count(TARGETS["n1"]) > 1, "a seed must be watched again"


async def test_short_lived_client_skips_discovery() -> None:
    async with discovering("a:1") as world:
        world.discovery.start()
        await settle()
    assert world.called_targets == []


def test_writes_go_to_leader_unless_it_failed() -> None:
    routes = Routes(["a", "b"])
    routes.add("c")
    routes.add("a")
    routes.leader = "c"
    assert routes.choose_for_writes(0) == "c"
    routes.mark_failed("c", 0)
    assert routes.choose_for_writes(0.1) == "a"
    assert routes.choose_for_writes(FAILURE_COOLDOWN_S) == "c"
