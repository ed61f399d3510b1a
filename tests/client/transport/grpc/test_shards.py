"""Routing to several shards: one writer per shard, discovery of their members, and the fallback to the seeds."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_client import errors as e
from durable_streams_client.transport.grpc.discovery import PROBE_TIMEOUT_S
from durable_streams_client.transport.grpc.follower import Follower
from durable_streams_client.transport.grpc.routing import STALE_GRACE_S, RoutingTable
from durable_streams_client.transport.grpc.writer import TIMER_DELAY_S, Writer, WriterPool
from durable_streams_client.types import AppendRequest, CreateRequest, Fork, ProducerBatch
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import FakeCluster, FakeWriteStream
from tests.client.transport.grpc import test_routing
from tests.client.transport.grpc.test_routing import FakeWatch, World, make_topology, wait_on

pytestmark = pytest.mark.loop("virtual")

SLOTS = SlotMap.even(3)
PATHS = [next(path for number in count() if SLOTS.shard_of(path := f"s{number}") == shard) for shard in range(3)]
"""One path of each shard."""


# -------------------------------------------------------------------------------------------------------------- writes


class FakeShards(FakeCluster):
    """A pool of writers whose nodes report three shards."""

    def __init__(self) -> None:
        super().__init__("seed")
        self.shard_count = 3
        self.table = RoutingTable(["seed"])
        self.pool = WriterPool(self.table, lambda routes: Writer(routes, self._stub, tuple, lambda: 0.5))  # type: ignore[arg-type]

    def append(self, shard: int, body: bytes, seq: int | None = None, timeout_s: float = 30.0) -> asyncio.Future[Any]:
        batch = ProducerBatch("me", 0, seq) if seq is not None else None
        request = AppendRequest(PATHS[shard], body, "text/plain", producer=batch)
        return self.pool.writer_for(request.path).send(request, timeout_s)

    def call_with(self, body: bytes) -> FakeWriteStream:
        """Return the latest call that has carried this body."""
        return next(call for call in reversed(self.calls) if body in call.bodies)

    @property
    def sent(self) -> list[list[bytes]]:
        return [call.bodies for call in self.calls]


async def run_until_idle() -> None:
    await asyncio.sleep(0.001)


@asynccontextmanager
async def fake_shards() -> AsyncIterator[FakeShards]:
    shards = FakeShards()
    yield shards
    await shards.pool.aclose()
    assert all(call.cancelled for call in shards.calls)


async def test_opens_one_call_per_used_shard_before_first_write() -> None:
    async with fake_shards() as shards:
        writes = {body: shards.append(shard, body) for shard, body in ((2, b"a"), (0, b"b"), (2, b"c"))}
        await run_until_idle()
        writes[b"d"] = shards.append(2, b"d")
        await run_until_idle()
        assert shards.sent == [[], [b"a", b"c", b"d"], [b"b"]]
        for body, write in writes.items():
            shards.call_with(body).commit(body)
            assert (await write).next_offset == body.decode()


async def test_hands_over_in_order_if_shards_are_reported_during_call() -> None:
    async with fake_shards() as shards:
        shards.shard_count = 1  # The node has not joined its cluster yet.
        first = shards.append(1, b"1")
        plain = shards.append(1, b"2")
        batch = shards.append(1, b"3", seq=1)
        await run_until_idle()
        (initial,) = shards.calls
        shards.shard_count = 3
        initial.last_stream_ids = [0, 0, 0]
        initial.commit(b"1")
        await first
        later = shards.append(1, b"4")
        await run_until_idle()
        assert shards.sent == [[b"1", b"2", b"3"]], "nothing may overtake the writes in flight"
        initial.reset()
        with pytest.raises(e.OutcomeUnknownError):
            await plain
        await run_until_idle()
        assert shards.sent[1:] == [[b"3", b"4"]]
        shards.calls[1].commit(b"3", duplicate=True)
        shards.calls[1].commit(b"4")
        assert [result.resent for result in await asyncio.gather(batch, later)] == [True, False]


@pytest.mark.parametrize("shard_count", [1, 6])
async def test_stream_changes_writer_after_split_only_without_pending_writes(shard_count: int) -> None:
    async with fake_shards() as shards:
        first = shards.append(2, b"1")
        await run_until_idle()
        shards.table.slots = SlotMap.even(shard_count)
        second = shards.append(2, b"2")
        await run_until_idle()
        assert shards.sent == [[], [b"1", b"2"]]
        for body in (b"1", b"2"):
            shards.calls[1].commit(body)
        await asyncio.gather(first, second)
        third = shards.append(2, b"3")
        await run_until_idle()
        assert shards.sent == [[], [b"1", b"2"], [b"3"]]
        shards.calls[2].commit(b"3")
        await third


async def test_retry_delay_of_initial_writer_does_not_resend_after_handover() -> None:
    async with fake_shards() as shards:
        shards.shard_count = 1
        delayed = shards.append(1, b"1")
        await run_until_idle()
        shards.shard_count = 3
        shards.calls[0].last_stream_ids = [0, 0, 0]
        shards.calls[0].reject(b"1", pb.Error.OVERLOADED, retry_after_ms=5000)
        await run_until_idle()
        later = shards.append(1, b"2")
        await asyncio.sleep(10)
        assert shards.sent == [[b"1"], [b"1", b"2"]]
        for body in (b"1", b"2"):
            shards.calls[1].commit(body)
        await asyncio.gather(delayed, later)


@pytest.mark.parametrize("timeout_s", [TIMER_DELAY_S * 0.9, 2.0])
@pytest.mark.parametrize("connect_s", [0.1, 0.2, 1.0])
async def test_handover_keeps_deadline(timeout_s: float, connect_s: float) -> None:
    async with fake_shards() as shards:
        loop = asyncio.get_running_loop()
        shards.connects = False
        started_s = loop.time()
        write = shards.append(1, b"1", timeout_s=timeout_s)
        await settle()
        loop.call_later(connect_s, shards.calls[0].connected.set)
        with pytest.raises(e.UnavailableError, match="nothing was stored"):
            await write
        assert loop.time() - started_s == pytest.approx(timeout_s, abs=0.01)


@pytest.mark.parametrize("code", [pb.Error.UNAVAILABLE, pb.Error.OVERLOADED], ids=pb.Error.Code.Name)
async def test_failing_shard_does_not_pause_others(code: pb.Error.Code.ValueType) -> None:
    async with fake_shards() as shards:
        stalled = [shards.append(0, b"rejected"), shards.append(0, b"unanswered")]
        await run_until_idle()
        shards.call_with(b"rejected").reject(b"rejected", code, retry_after_ms=1000)
        for body in (b"1", b"2"):
            write = shards.append(1, body)
            await run_until_idle()
            shards.call_with(body).commit(body)
            await write
        assert shards.sent[1:] == [[b"rejected", b"unanswered"], [b"1", b"2"]]
        for write in stalled:
            write.cancel()


async def test_fork_of_unavailable_shard_does_not_pause_its_own_shard() -> None:
    async with fake_shards() as shards:
        request = CreateRequest(PATHS[1], fork=Fork(PATHS[0]))
        fork = shards.pool.writer_for(request.path).send(request, 8.0)
        unanswered = shards.append(1, b"1")
        await asyncio.sleep(5)
        shards.calls[1].reject(b"", pb.Error.UNAVAILABLE)
        with pytest.raises(e.UnavailableError):
            await fork
        later = shards.append(1, b"2")
        await run_until_idle()
        assert shards.sent[1:] == [[b"", b"1", b"2"]]
        unanswered.cancel()
        later.cancel()


async def test_moves_from_seed_to_leader_after_draining_only_that_shard() -> None:
    async with fake_shards() as shards:
        writes = [shards.append(1, b"1"), shards.append(2, b"x")]
        await run_until_idle()
        shards.table.shards[1].leader = "leader"
        writes += [shards.append(1, b"2"), shards.append(2, b"y")]
        await run_until_idle()
        assert shards.sent[1:] == [[b"1"], [b"x", b"y"]]
        shards.calls[1].commit(b"1")
        await run_until_idle()
        assert (shards.calls[3].node, shards.calls[3].bodies) == ("leader", [b"2"])
        for write in writes:
            write.cancel()


async def test_first_batch_carries_last_stream_id_of_its_shard() -> None:
    async with fake_shards() as shards:
        writes = [shards.append(1, b"1", seq=0), shards.append(2, b"2", seq=0)]
        await run_until_idle()
        for call in shards.calls[1:]:
            call.last_stream_ids = [2560, 257, 514]
            call.reject(call.bodies[0], pb.Error.NOT_FOUND)
        await run_until_idle()
        assert [call.requests[-1].append.max_stream_id for call in shards.calls[1:]] == [257, 514]
        for write in writes:
            write.cancel()


async def test_close_fails_writes_of_every_shard() -> None:
    async with fake_shards() as shards:
        writes = [shards.append(shard, b"1") for shard in (0, 1)]
        await run_until_idle()
        await shards.pool.aclose()
        for write in writes:
            with pytest.raises(e.OutcomeUnknownError):
                await write
        with pytest.raises(e.ClientClosedError):
            shards.append(2, b"1")


# ----------------------------------------------------------------------------------------------------------- discovery

NAMES = ("n1", "n2")


def address(shard: int, name: str) -> str:
    return f"{name}:{shard}"


def make_report(shard: int, name: str, leader: str = "n2", term: int = 1, deployment: str = "d") -> pb.TopologyResponse:
    """Return the report of one member, according to which ``leader`` leads every shard."""
    shards = [
        pb.Shard(
            number=number,
            slots=[pb.SlotRange(start=slots.start, end=slots.end) for slots in SLOTS.ranges_of(number)],
            nodes=[pb.Node(name=node, target=address(number, node)) for node in NAMES],
            leader=leader,
            term=term,
        )
        for number in range(3)
    ]
    report = make_topology(name, leader, f"c-{shard}", term, **{node: address(shard, node) for node in NAMES})
    report.MergeFrom(pb.TopologyResponse(deployment=deployment, shard=shard, shards=shards))
    return report


async def discover(world: World, *reachable_shards: int) -> FakeWatch:
    """Start discovery from a seed that reaches n1 of shard 0, and return the seed's watch."""
    world.first_responses["seed"] = make_report(0, "n1")
    for shard in reachable_shards:
        world.first_responses.update({address(shard, name): make_report(shard, name) for name in NAMES})
    return await world.start()


def watch_of(world: World, target: str) -> FakeWatch:
    return next(call for call in reversed(world.calls) if call.target == target)


async def test_follows_split_and_its_rollback() -> None:
    original = make_topology("n1", "n1", "original", 1, n1="seed")
    split = make_report(0, "n1")
    split.origin = "original"
    async with test_routing.discovering("seed") as world:
        world.first_responses["seed"] = original
        await world.start()
        for report, shard_count in ((split, 3), (original, 1), (make_report(0, "n1"), 1)):
            world.first_responses["seed"] = report
            watch_of(world, "seed").responses.put_nowait(grpc.StatusCode.UNAVAILABLE)
            await asyncio.sleep(PROBE_TIMEOUT_S)
            assert world.table.slots.shard_count == shard_count
        assert world.table.default.pin.deployment == "original"


async def test_refuses_second_split_of_the_same_backup() -> None:
    first = make_report(0, "n1")
    second = make_report(0, "n1")
    first.origin = second.origin = "original"
    second.deployment = "second"
    async with test_routing.discovering("seed") as world:
        world.first_responses["seed"] = first
        await world.start()
        world.first_responses["seed"] = second
        watch_of(world, "seed").responses.put_nowait(grpc.StatusCode.UNAVAILABLE)
        await asyncio.sleep(PROBE_TIMEOUT_S)
        assert world.table.default.pin.deployment == f"original/3/{first.deployment}"


async def test_dials_members_of_shard_on_first_use() -> None:
    async with test_routing.discovering("seed") as world:
        await discover(world, 0, 1, 2)
        assert world.called_targets == ["seed", "n2:0"]
        routes = world.table.routes_for(PATHS[1])
        assert routes.choose(0) == routes.choose_for_writes(0) == "seed"
        await settle()
        assert world.called_targets[2:] == ["n1:1", "n2:1"]
        assert (routes.choose(0), routes.choose_for_writes(0)) == ("n1:1", "n2:1")
        assert world.table.default.choose(0) == "seed"


@pytest.mark.parametrize(
    "response",
    [None, grpc.StatusCode.UNAVAILABLE, make_report(1, "n2", deployment="other"), make_report(2, "n2")],
    ids=["silent", "refused", "other deployment", "other shard"],
)
async def test_stays_on_seed_if_advertised_address_does_not_reach_member(response: Any) -> None:
    async with test_routing.discovering("seed") as world:
        await discover(world)
        world.first_responses["n2:1"] = response
        routes = world.table.routes_for(PATHS[1])
        await asyncio.sleep(2 * PROBE_TIMEOUT_S)
        assert routes.choose(0) == routes.choose_for_writes(0) == "seed"
        assert world.called_targets.count("n2:1") == 1


async def test_probes_member_again_once_it_is_elected() -> None:
    async with test_routing.discovering("seed") as world:
        seed = await discover(world)
        routes = world.table.routes_for(PATHS[1])
        await asyncio.sleep(2 * PROBE_TIMEOUT_S)
        world.first_responses["n2:1"] = make_report(1, "n2", term=2)
        seed.responses.put_nowait(make_report(0, "n1", term=2))
        await settle()
        assert routes.leader == "n2:1"


async def test_falls_back_to_seed_when_members_become_unreachable() -> None:
    async with test_routing.discovering("seed") as world:
        await discover(world, 1)
        routes = world.table.routes_for(PATHS[1])
        await settle()
        for name in NAMES:
            world.first_responses[address(1, name)] = grpc.StatusCode.UNAVAILABLE
            watch_of(world, address(1, name)).responses.put_nowait(grpc.StatusCode.UNAVAILABLE)
        await asyncio.sleep(60)
        now_s = asyncio.get_running_loop().time()
        assert routes.choose(now_s) == routes.choose_for_writes(now_s) == "seed"


async def test_compares_terms_only_within_shard() -> None:
    async with test_routing.discovering("seed") as world:
        await discover(world, 0, 1, 2)
        first, second = (world.table.routes_for(path) for path in PATHS[1:])
        await settle()
        watch_of(world, "n1:1").responses.put_nowait(make_report(1, "n1", "n1", term=9))
        with pytest.raises(e.UnavailableError):
            await asyncio.wait_for(wait_on(first, "n2:1"), 2 * STALE_GRACE_S)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wait_on(second, "n2:2"), 2 * STALE_GRACE_S)
        assert (first.leader, second.leader) == ("n1:1", "n2:2")


async def test_follows_seed_that_reconnects_to_another_shard() -> None:
    async with test_routing.discovering("seed") as world:
        seed = await discover(world, 0, 1)
        routes = world.table.routes_for(PATHS[0])
        world.first_responses["seed"] = make_report(1, "n1")
        seed.responses.put_nowait(grpc.StatusCode.UNAVAILABLE)
        await asyncio.sleep(10)
        routes.mark_failed("n2:0", now_s := asyncio.get_running_loop().time())
        assert routes.choose(now_s) == "n1:0"


async def test_waits_until_seed_knows_its_deployment() -> None:
    async with test_routing.discovering("seed") as world:
        world.first_responses.update({"seed": make_report(1, "n1", deployment=""), "n2:1": make_report(1, "n2")})
        seed = await world.start()
        seed.responses.put_nowait(make_report(1, "n1"))
        await settle()
        assert world.table.routes_for(PATHS[1]).leader == "n2:1"


async def test_stays_on_gateway() -> None:
    async with test_routing.discovering("seed") as world:
        world.first_responses["seed"] = pb.TopologyResponse(cluster="d", node="gateway")
        await world.start()
        world.table.slots = SLOTS
        assert {world.table.routes_for(path).choose_for_writes(0) for path in PATHS} == {"seed"}
        await settle()
        assert world.called_targets == ["seed"]


# ---------------------------------------------------------------------------------------------------------- live reads


class FakeFollow:
    """A ``Follow`` call that answers each new read with one page, whose offset names the node."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.cancelled = False
        self.offsets: list[str] = []
        self._responses: asyncio.Queue[pb.FollowResponseBatch] = asyncio.Queue()

    async def initial_metadata(self) -> grpc.aio.Metadata:
        return grpc.aio.Metadata(("ds-max-reads", "10"))

    async def write(self, batch: pb.FollowRequestBatch) -> None:
        self.offsets += [request.start.offset for request in batch.requests]
        self.push(f"first of {self.node}")

    def push(self, next_offset: str) -> None:
        response = pb.FollowResponse(read_id=1, page=pb.Page(next_offset=next_offset))
        self._responses.put_nowait(pb.FollowResponseBatch(responses=[response]))

    async def read(self) -> pb.FollowResponseBatch:
        return await self._responses.get()

    def cancel(self) -> None:
        self.cancelled = True


async def test_live_read_moves_to_member_of_its_shard() -> None:
    calls = {node: FakeFollow(node) for node in ("seed", "member")}

    def stub(node: str) -> Any:
        return SimpleNamespace(Follow=lambda metadata: calls[node])

    table = RoutingTable(["seed"])
    follower = Follower(table, stub, tuple)
    pages = follower.follow(PATHS[1], "start", 0)
    assert (await anext(pages)).next_offset == "first of seed"
    table.slots = SLOTS
    table.routes_for(PATHS[1]).set_members(["member"])
    calls["seed"].push("2")
    assert [(await anext(pages)).next_offset for _ in range(2)] == ["2", "first of member"]
    assert [(call.offsets, call.cancelled) for call in calls.values()] == [(["start"], True), (["2"], False)]
    await pages.aclose()
    assert calls["member"].cancelled
