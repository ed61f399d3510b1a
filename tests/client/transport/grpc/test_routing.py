"""Node discovery, identity probes and leader routing."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

import grpc
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.transport.grpc.routing import (
    AVOIDED_S,
    DISCOVERY_DELAY_S,
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    NodeDiscovery,
    Routes,
)
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.support.virtual_time_node import simulate


def told(by: str, leader: str = "", cluster: str = "c-1", **targets: str) -> pb.TopologyResponse:
    nodes = [pb.Node(name=name, target=target) for name, target in targets.items()]
    return pb.TopologyResponse(cluster=cluster, node=by, nodes=nodes, leader=leader)


class Call:
    """One fake ``WatchTopology`` call."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.says: asyncio.Queue[Any] = asyncio.Queue()
        self.cancelled = False

    async def read(self) -> Any:
        found = await self.says.get()
        if isinstance(found, grpc.StatusCode):
            raise AioRpcError(found, Metadata(), Metadata(), "injected failure")
        return found

    def __aiter__(self) -> "Call":
        return self

    async def __anext__(self) -> Any:
        return await self.read()

    def cancel(self) -> None:
        self.cancelled = True


class World:
    """Discovery against fake nodes. ``first`` holds each target's first response."""

    def __init__(self, *named: str) -> None:
        self.first: dict[str, pb.TopologyResponse | grpc.StatusCode] = {}
        self.calls: list[Call] = []
        self.leaders: list[str] = []
        self.routes = Routes(named)
        self.discovery = NodeDiscovery(named, self.routes, self._stub, tuple, self.leaders.append)

    def _stub(self, target: str) -> Any:
        class Stub:
            @staticmethod
            def WatchTopology(request: object, metadata: object) -> Call:  # noqa: N802
                call = Call(target)
                if (first := self.first.get(target)) is not None:
                    call.says.put_nowait(first)
                self.calls.append(call)
                return call

        return Stub

    @property
    def asked(self) -> list[str]:
        return [call.target for call in self.calls]

    async def begin(self) -> Call:
        """Start discovery, and return its long-lived watch call."""
        self.discovery.start()
        self.discovery.start()
        await asyncio.sleep(DISCOVERY_DELAY_S)
        await settle()
        return self.calls[0]


def play(script: Callable[[World], Any], *named: str) -> World:
    async def main() -> World:
        world = World(*named)
        await script(world)
        await world.discovery.aclose()
        assert all(call.cancelled for call in world.calls)
        return world

    return simulate(main)


THREE: Mapping[str, str] = {"n1": "10.0.0.1:1", "n2": "10.0.0.2:1", "n3": "10.0.0.3:1"}


def test_nodes_that_are_told_are_asked_who_they_are_and_then_used() -> None:
    async def script(world: World) -> None:
        for name in ("n2", "n3"):
            world.first[THREE[name]] = told(name, "n2", **THREE)
        call = await world.begin()
        assert world.asked == ["db:1"]
        call.says.put_nowait(told("n1", "n2", **THREE))
        await settle()
        # n1 is reached only through the seed address.
        assert sorted(world.asked[1:]) == ["10.0.0.2:1", "10.0.0.3:1"]
        assert world.leaders == ["10.0.0.2:1"]
        assert world.routes.choose_for_writes(0) == "10.0.0.2:1"
        assert world.routes.choose(0) == "db:1"
        world.routes.failed("db:1", 0)
        assert world.routes.choose(0) in ("10.0.0.2:1", "10.0.0.3:1")
        # A leader change triggers no new probes.
        call.says.put_nowait(told("n1", "n1", **THREE))
        await settle()
        assert world.leaders == ["10.0.0.2:1", "db:1"]
        call.says.put_nowait(told("n1", "", **THREE))
        await settle()
        assert world.routes.leader is None
        assert len(world.calls) == 3

    play(script, "db:1")


def test_who_is_another_one_here_than_was_told_is_not_used() -> None:
    async def script(world: World) -> None:
        world.first[THREE["n2"]] = told("n2", "n2", cluster="c-2", n2=THREE["n2"])  # Another cluster.
        world.first[THREE["n3"]] = told("n9", "n2", **THREE)  # Another node.
        call = await world.begin()
        call.says.put_nowait(told("n1", "n2", **THREE))
        await settle()
        assert sorted(world.asked[1:]) == ["10.0.0.2:1", "10.0.0.3:1"]
        assert world.leaders == []
        world.routes.failed("db:1", 0)
        assert world.routes.choose(0.1) == "db:1", "no other target may have been added"
        # The target is probed again later, because the mismatch may have been caught during a change.
        world.first[THREE["n2"]] = told("n2", "n2", **THREE)
        await asyncio.sleep(PROBE_INTERVAL_S)
        call.says.put_nowait(told("n1", "n3", **THREE))
        call.says.put_nowait(told("n1", "n2", **THREE))
        await settle()
        assert world.leaders == ["10.0.0.2:1"]

    play(script, "db:1")


def test_who_does_not_answer_is_not_waited_for_longer_than_that() -> None:
    async def script(world: World) -> None:
        world.first[THREE["n3"]] = grpc.StatusCode.UNAVAILABLE
        call = await world.begin()
        call.says.put_nowait(told("n1", "n2", **THREE))
        await settle()
        await asyncio.sleep(PROBE_TIMEOUT_S)
        await settle()
        assert all(each.cancelled for each in world.calls[1:])
        assert world.leaders == []

    play(script, "db:1")


def test_those_that_were_named_come_before_what_they_call_themselves() -> None:
    async def script(world: World) -> None:
        call = await world.begin()
        assert world.asked == ["a:1"]
        world.first["b:1"] = told("n2", "n3", **THREE)
        world.first[THREE["n3"]] = told("n3", "n3", **THREE)
        call.says.put_nowait(told("n1", "n3", **THREE))
        await settle()
        # The other seeds are probed first, then n3, which is not a seed. A dead seed delays this only until its probe
        # times out.
        assert world.asked == ["a:1", "b:1", "down:1"]
        await asyncio.sleep(PROBE_TIMEOUT_S)
        await settle()
        assert world.asked == ["a:1", "b:1", "down:1", THREE["n3"]]
        assert world.leaders == [THREE["n3"]]

    play(script, "a:1", "b:1", "down:1")


def test_a_node_that_moved_is_found_where_it_is() -> None:
    async def script(world: World) -> None:
        world.first[THREE["n2"]] = told("n2", "n2", **THREE)
        call = await world.begin()
        call.says.put_nowait(told("n1", "n2", n1=THREE["n1"], n2=THREE["n2"]))
        await settle()
        world.first["10.0.0.22:1"] = told("n2", "n2", n2="10.0.0.22:1")
        call.says.put_nowait(told("n1", "n2", n1=THREE["n1"], n2="10.0.0.22:1"))
        await settle()
        assert world.leaders == [THREE["n2"], "10.0.0.22:1"]

    play(script, "db:1")


def test_it_goes_on_elsewhere_and_leaves_old_servers_alone() -> None:
    async def script(world: World) -> None:
        call = await world.begin()
        call.says.put_nowait(grpc.StatusCode.UNAVAILABLE)
        await asyncio.sleep(AVOIDED_S)
        assert world.asked == ["a:1", "b:1"]
        world.calls[1].says.put_nowait(grpc.StatusCode.UNIMPLEMENTED)
        await asyncio.sleep(PROBE_INTERVAL_S)
        assert world.asked == ["a:1", "b:1"]

    play(script, "a:1", "b:1")


def test_who_is_closed_at_once_asks_nothing() -> None:
    async def script(world: World) -> None:
        world.discovery.start()
        await settle()

    assert play(script, "a:1").asked == []


def test_the_leader_comes_first_unless_it_failed() -> None:
    routes = Routes(["a", "b"])
    routes.add("c")
    routes.add("a")
    routes.leader = "c"
    assert routes.choose_for_writes(0) == "c"
    routes.failed("c", 0)
    assert routes.choose_for_writes(0.1) == "a"
    assert routes.choose_for_writes(AVOIDED_S) == "c"
