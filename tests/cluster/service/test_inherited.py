"""Forks with ancestors on other shards read like forks on one shard, and need those shards only for history."""

import asyncio
import dataclasses
import json
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_cluster.api.interface import (
    BytePosition,
    OffsetGone,
    OffsetSentinel,
    Page,
    ReadStart,
    Since,
    StreamInfo,
    Tail,
)
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.features.state.routes import StateView
from durable_streams_cluster.http_api.requests import decode_read
from durable_streams_cluster.service import inherited, local, segment_server
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.segment_server import Answer, Query, ReadRecords, SegmentServer
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams import read, retention, seek
from durable_streams_cluster.streams.commands import Append, Compact, CompactedRecord, Delete, Fork, Trim
from durable_streams_cluster.streams.metadata import InheritedSegment, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created, NotFound, Trimmed
from tests.support.asgi import Exchange, parse
from tests.support.memory_shares import override_shares
from tests.support.packing import pack
from tests.support.records import end_positions
from tests.support.sharded import Deployment, ShardNode, running_shards
from tests.support.virtual_time_node import CONFIG, append, create, settle, simulate

pytestmark = pytest.mark.loop("virtual")


JSON = "application/json"
SHARDS = 3
STEP_S = 10
STEPS = ["append", "append", "append", "fork", "fork", "fork", "trim", "retain", "compact", "delete"]
START = OffsetSentinel.START


def node_of(deployment: Deployment, path: str) -> ShardNode:
    return deployment.shards[deployment.slots.shard_of(path)]


def lookup(deployment: Deployment, path: str) -> tuple[StreamRef, StreamMeta]:
    stream = node_of(deployment, path).local.expiry.lookup_local(path)
    assert isinstance(stream, tuple)
    return stream


async def read_page(streams: LocalStreamService, path: str, at: ReadStart = START) -> Page:
    page = await streams.read(path, at)
    assert isinstance(page, Page), page
    return page


class History:
    """Random operations on a family of forks, and a transcript of everything that a client can observe.

    The transcript has byte positions in place of offsets, because generation numbers depend on the shard.
    """

    def __init__(self, deployment: Deployment, seed: int, content_type: str) -> None:
        self.deployment = deployment
        self.rng = Random(seed)
        self.content_type = content_type
        self.paths: list[str] = []
        self.times_ms = [0]
        self.transcript: list[object] = []

    async def run(self, steps: list[str]) -> list[object]:
        loop = asyncio.get_running_loop()
        self.paths.append(root := self.new_path())
        await self.streams(root).submit(replace(create(root), content_type=self.content_type))
        for step in ("append", "append", self.rng.choice(["append", "compact"]), *steps):
            # Every step starts at the same time in both deployments, however long the previous one took.
            await asyncio.sleep(STEP_S - loop.time() % STEP_S)
            self.times_ms.append(self.deployment.shards[0].world.clock.wall_ms() - 1_000)
            path = self.paths[-1] if self.rng.random() < 0.7 else self.rng.choice(self.paths)
            await getattr(self, step)(path, await read_page(self.streams(path), path))
        for path in self.paths:
            await self.observe(path)
        return self.transcript

    def streams(self, path: str) -> LocalStreamService:
        return node_of(self.deployment, path).local

    def new_path(self) -> str:
        return f"stream-{self.rng.getrandbits(32)}"

    async def append(self, path: str, _page: Page) -> None:
        """Append a batch, which is stored as one record."""
        futures = []
        for _ in range(self.rng.randint(1, 4)):
            if self.content_type == JSON:
                body = json.dumps(self.rng.choices(["a,b", {"c": [1, 2]}, 3], k=self.rng.randint(1, 3)))[1:-1]
            else:
                body = "".join(self.rng.choices(["\r", "\n", "\r\n", "text"], k=self.rng.randint(1, 3)))
            futures.append(self.streams(path).submit(Append(path, self.content_type, body.encode(), False, None, None)))
        assert all([isinstance(await future, Appended) for future in futures])

    async def fork(self, path: str, page: Page) -> None:
        """Fork at the tail, at an append boundary, inside the append after it, or at an invalid offset."""
        meta = lookup(self.deployment, path)[1]
        position = self.rng.choice([page.start.position, *end_positions(page), self.rng.randint(0, meta.tail)])
        fork = Fork(path, meta.offset_at(position), self.rng.choice([0, 0, 1, 2]))
        if self.rng.random() < 0.4:
            fork = Fork(path, None, 0)
        name = self.new_path()
        outcome = await self.streams(name).submit(replace(create(name, fork=fork), content_type=None))
        self.transcript.append(outcome.next_offset.position if isinstance(outcome, Created) else outcome)
        if isinstance(outcome, Created):
            self.paths.append(name)

    async def trim(self, path: str, page: Page) -> None:
        """Trim as a client does, at an append boundary or at any position."""
        meta = lookup(self.deployment, path)[1]
        offset = meta.offset_at(self.rng.choice([*end_positions(page)[:3], self.rng.randint(0, meta.tail)]))
        try:
            outcome = await self.streams(path).submit(Trim(path, None, offset.position, offset.generation))
        except BadRequest as error:
            self.transcript.append(error.rule.partition(";")[0])
        else:
            assert outcome == Trimmed(meta.offset_at(max(meta.head, offset.position)))

    async def retain(self, path: str, _page: Page) -> None:
        """Trim as the retention manager does for a size limit."""
        ref, meta = lookup(self.deployment, path)
        node = node_of(self.deployment, path)
        position = self.rng.randint(meta.head, (meta.head + meta.tail) // 2)
        if position < meta.remote_upto:
            await self.trim_before(path, await node.local.inherited.last_boundary(meta, position))
        else:
            await self.trim_before(path, retention.last_boundary(node.group.view, ref, meta, position))

    async def trim_before(self, path: str, position: int) -> None:
        command = Trim(path, lookup(self.deployment, path)[0].id, position)
        await node_of(self.deployment, path).group.propose(command, 0)

    async def compact(self, path: str, page: Page) -> None:
        """Drop some appends of a prefix and shorten others. Forks and their sources are never compacted."""
        ref, meta = lookup(self.deployment, path)
        if self.content_type != JSON or meta.parent is not None or meta.forks:
            return
        upto = self.rng.choice(end_positions(page) or [0])
        view = node_of(self.deployment, path).group.view
        segments = read.segments(view, ref, meta)
        records = tuple(
            CompactedRecord(
                end, self.rng.choice([body, b"1"]), seek.find_record_after(view, segments, end - 1)[1].wall_ms
            )
            for end, body in zip(end_positions(page), page.bodies, strict=True)
            if end <= upto and self.rng.random() < 0.6
        )
        command = Compact(path, ref.id, 0, records, upto or -1, base_prefix_id=meta.compacted_prefix_id)
        await node_of(self.deployment, path).group.propose(command, 0)

    async def delete(self, _path: str, _page: Page) -> None:
        if len(self.paths) > 1:
            path = self.paths.pop(self.rng.randrange(len(self.paths) - 1))
            await self.streams(path).submit(Delete(path))

    async def observe(self, path: str) -> None:
        rng = self.rng
        meta = lookup(self.deployment, path)[1]
        self.transcript.append((await self.streams(path).list_streams(path, "", 1)).streams[0].size_bytes)
        whole = await read_page(self.streams(path), path)
        positions = {*end_positions(whole), *(rng.randint(0, meta.tail + 1) for _ in range(4))}
        offsets = [meta.offset_at(position) for position in sorted(positions) if meta.generations]
        starts: list[ReadStart] = [START, OffsetSentinel.NOW, *offsets, *map(Since, self.times_ms)]
        starts += [BytePosition(position) for position in sorted(positions)]
        starts += [Tail(rng.randint(0, 12), before) for before in (None, None, None, *offsets)]
        for at in starts:
            max_bytes = rng.choice([None, None, 1, 10, 30])
            limit = rng.choice([None, None, 1, 4])
            try:
                result = await self.streams(path).read(path, at, max_bytes, limit=limit)
            except BadRequest as error:
                self.transcript.append(str(error))
            else:
                self.transcript.append((describe(at), max_bytes, limit, describe(result)))


def describe(result: object) -> object:
    """Return a read position or result without its generation numbers."""
    if isinstance(result, Offset):
        return result.position
    if isinstance(result, Tail):
        return result.count, describe(result.before)
    if isinstance(result, OffsetGone):
        return "gone", result.first.position
    if not isinstance(result, Page):
        return result
    extent = result.start.position, result.next.position, end_positions(result), result.lag_bytes
    flags = result.up_to_date, result.at_start, result.after_cr
    return result.bodies, extent, flags, result.compacted_upto, [start.position for start in result.generation_starts]


@pytest.mark.slow
@settings(max_examples=15)
@given(st.lists(st.sampled_from(STEPS), min_size=6, max_size=16), st.integers(0, 2**32), st.booleans())
def test_sharded_forks_read_like_forks_on_one_shard(steps: list[str], seed: int, is_json: bool) -> None:
    async def run(shard_count: int) -> list[object]:
        async with running_shards(shard_count, background=False) as deployment:
            return await History(deployment, seed, JSON if is_json else "text/plain").run(steps)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segment_server, "SLICE_RECORDS", 2)
        patch.setattr(local, "FIRST_SLICE_RECORDS", 2)
        assert simulate(lambda: run(SHARDS)) == simulate(lambda: run(1))


class PackedHistory(History):
    """A history in which a stream is packed after some of its appends, and before it is forked."""

    async def append(self, path: str, page: Page) -> None:
        await super().append(path, page)
        if len(page.bodies) % 2:
            await pack(node_of(self.deployment, path).group, path)

    async def fork(self, path: str, page: Page) -> None:
        await pack(node_of(self.deployment, path).group, path)
        await super().fork(path, page)


@pytest.mark.slow
@settings(max_examples=5)
@given(st.lists(st.sampled_from(STEPS), min_size=6, max_size=16), st.integers(0, 2**32), st.booleans())
def test_packed_sharded_forks_read_like_unpacked_ones(steps: list[str], seed: int, is_json: bool) -> None:
    async def run(history: type[History]) -> list[object]:
        async with running_shards(SHARDS, background=False) as deployment:
            return await history(deployment, seed, JSON if is_json else "text/plain").run(steps)

    assert simulate(lambda: run(PackedHistory)) == simulate(lambda: run(History))


async def build_chain(deployment: Deployment, *parts: tuple[int, list[bytes]]) -> list[str]:
    """Create a stream for each ``(shard, appends)``, each forked from the tail of the previous one."""
    paths: list[str] = []
    for index, (shard, bodies) in enumerate(parts):
        path = deployment.path_on(shard, f"chain/{index}")
        streams = deployment.shards[shard].local
        assert isinstance(await streams.submit(create(path, fork=Fork(paths[-1], None, 0) if paths else None)), Created)
        for body in bodies:
            assert isinstance(await streams.submit(append(path, body)), Appended)
        paths.append(path)
    return paths


async def test_returns_chain_that_alternates_between_shards_in_one_page() -> None:
    async with running_shards(2) as deployment:
        *_, path = await build_chain(deployment, (0, [b"a"]), (1, [b"b"]), (0, [b"c"]), (0, [b"d"]), (1, [b"e"]))
        page = await read_page(deployment.shards[1].local, path)
        assert (page.content, page.up_to_date) == (b"abcde", True)


@pytest.mark.parametrize("shard", [0, 1], ids=["same shard", "other shard"])
async def test_byte_position_in_compacted_prefix_resolves_to_end_of_next_append(shard: int) -> None:
    async with running_shards(2, background=False) as deployment:
        node = deployment.shards[0]
        source = deployment.path_on(0)
        await node.local.submit(replace(create(source), content_type=JSON))
        for _ in range(5):
            await node.local.submit(Append(source, JSON, b"11", False, None, None))
        ends = end_positions(await read_page(node.local, source))
        kept = (CompactedRecord(ends[0], b"11", 0), CompactedRecord(ends[2], b"1", 0))
        await node.group.propose(Compact(source, lookup(deployment, source)[0].id, 0, kept, ends[3]), 0)
        path = deployment.path_on(shard, "fork")
        streams = deployment.shards[shard].local
        await streams.submit(replace(create(path, fork=Fork(source, None, 0)), content_type=None))
        assert (await read_page(streams, path)).compacted_upto == ends[3]

        found = [(await read_page(streams, path, BytePosition(end - 1))).next.position for end in ends]
        assert found == [ends[0], ends[2], ends[2], ends[4], ends[4]]


async def test_only_inherited_data_is_unavailable_while_ancestor_shard_is_down() -> None:
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"ab", b"c\r"]), (1, []))
        streams = deployment.shards[1].local
        (ref, meta) = lookup(deployment, path)
        fork_point = meta.tail_offset
        inside = meta.offset_at(2)
        deployment.cut(0)

        assert isinstance(await streams.submit(append(path, b"\nd")), Appended)
        assert isinstance(await streams.head(path), StreamInfo)
        assert (await streams.list_streams("", "", 10)).streams[0].size_bytes == 6
        assert (await read_page(streams, path, fork_point)).content == b"\nd"
        assert (await read_page(streams, path, Tail(1))).content == b"\nd"
        assert await streams.inherited.classify_offset(ref, meta, fork_point) is read.OffsetStatus.BOUNDARY
        at: ReadStart
        for at in (START, inside, Tail(2), Since(0)):
            with pytest.raises(Unavailable, match="inherits from shard 0"):
                await streams.read(path, at)
        with pytest.raises(Unavailable):
            await streams.submit(create(deployment.path_on(1), fork=Fork(path, inside, 0)))

        deployment.heal(0)
        await asyncio.sleep(10)
        assert (await read_page(streams, path)).content == b"abc\r\nd"
        assert (await read_page(streams, path, fork_point)).after_cr


async def start_get(node: ShardNode, target: str) -> Exchange:
    exchange = parse(f"GET /v1/stream/{target}")
    exchange.start(node.app)
    await asyncio.sleep(2 * inherited.QUERY_TIMEOUT_S)
    return exchange


@pytest.mark.parametrize("is_down", [False, True])
async def test_sse_from_fork_point_joins_crlf_unless_ancestor_shard_is_down(is_down: bool) -> None:
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a\r"]), (1, []))
        node = deployment.shards[1]
        if is_down:
            deployment.cut(0)
        live = await start_get(node, f"{path}?offset={lookup(deployment, path)[1].tail_offset}&live=sse")
        await node.local.submit(append(path, b"\nb"))
        await asyncio.sleep(2 * local.CRLF_WAIT_S)
        assert (b"event: data\ndata:\ndata:b\n" if is_down else b"event: data\ndata:b\n") in live.body
        live.disconnect()
        await live.finish()

        catch_up = await start_get(node, path)
        assert (catch_up.status, catch_up.header(b"retry-after") is not None) == (
            (503, True) if is_down else (200, False)
        )


async def test_state_view_and_event_offsets_include_inherited_events() -> None:
    async with running_shards(2) as deployment:
        fork = None
        offsets = []
        for shard in (0, 1):
            node = deployment.shards[shard]
            path = deployment.path_on(shard)
            event = b'{"type":"t","key":"%d","value":{},"headers":{"operation":"upsert"}}' % shard
            await node.local.submit(replace(create(path, fork=fork), content_type=JSON, body=event))
            fork = Fork(path, None, 0)
            offsets.append(str(lookup(deployment, path)[1].tail_offset))
        events = json.loads((await start_get(node, path)).body)
        assert [event["headers"]["offset"] for event in events] == offsets
        view = await StateView(node.local, node.app.budget, has_remote_data=True).read(path, decode_read(b"", {}))
        assert [row["key"] for row in json.loads(view.body)] == ["0", "1"]


async def test_returns_inherited_append_that_exceeds_page_and_cache() -> None:
    large = bytes(inherited.CACHE_BYTES // 2 + 1)
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a", large]), (1, [b"b"]))
        at: ReadStart = START
        for expected in (b"a", large, b"b"):
            page = await read_page(deployment.shards[1].local, path, at)
            assert page.bodies == [expected]
            at = page.next


async def test_serves_cached_segment_after_fork_has_grown() -> None:
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a"]), (1, []))
        streams = deployment.shards[1].local
        await read_page(streams, path)
        deployment.cut(0)
        await streams.submit(append(path, b"b"))
        assert (await read_page(streams, path)).content == b"ab"


class GatedCalls:
    """A proxy for the calls of a node, which holds segment queries until ``gate`` is set."""

    def __init__(self, node: ShardNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.gate = asyncio.Event()
        self.count = 0
        self._call = node.calls.call
        monkeypatch.setattr(node.calls, "call", self.call)

    async def call(self, shard: int, method: Any, request: Any, *, timeout_s: float) -> Any:
        if isinstance(request, Query):
            self.count += 1
            await self.gate.wait()
        return await self._call(shard, method, request, timeout_s=timeout_s)


async def test_coalesces_and_limits_queries_to_unresponsive_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a"]), (1, []))
        streams = deployment.shards[1].local
        calls = GatedCalls(deployment.shards[1], monkeypatch)
        reads = [asyncio.ensure_future(streams.read(path, START)) for _ in range(10)]
        await settle()
        assert calls.count == 1
        reads += [asyncio.ensure_future(streams.read(path, START, size)) for size in range(1, 10)]
        await settle()
        assert calls.count == inherited.MAX_QUERIES
        assert {type(error) for error in await asyncio.gather(*reads, return_exceptions=True)} == {Unavailable}


@pytest.mark.parametrize("change", ["trim", "delete"])
async def test_read_starts_over_if_fork_changes_during_query(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_shards(2) as deployment:
        source, path = await build_chain(deployment, (0, [b"a"]), (1, [b"b", b"c"]))
        await deployment.shards[0].local.submit(Delete(source))
        node = deployment.shards[1]
        calls = GatedCalls(node, monkeypatch)
        reading = asyncio.ensure_future(node.local.read(path, START))
        await settle()
        await node.group.propose(Trim(path, lookup(deployment, path)[0].id, 2) if change == "trim" else Delete(path), 0)
        await asyncio.sleep(inherited.QUERY_TIMEOUT_S / 2)
        calls.gate.set()
        result = await reading
        assert (result.content if isinstance(result, Page) else result) == (b"c" if change == "trim" else NotFound())


async def test_rejects_read_while_other_pages_hold_too_much_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    override_shares(monkeypatch, inherited_bytes=1)
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a"]), (1, []))
        streams = deployment.shards[1].local
        async with streams.inherited.load_records(lookup(deployment, path)[1], 0, 1, max_bytes=1, max_appends=1):
            with pytest.raises(Overloaded):
                await streams.read(path, START)
        assert (await read_page(streams, path)).content == b"a"


async def test_lagging_replica_runs_read_barrier_before_reporting_segment_missing() -> None:
    async with running_shards(1) as deployment:
        (path,) = await build_chain(deployment, (0, [b"a"]))
        node = deployment.shards[0]
        (ref, meta) = lookup(deployment, path)
        barriers = 0

        async def catch_up() -> None:
            nonlocal barriers
            barriers += 1
            await node.local.submit(append(path, b"b"))

        server = SegmentServer(node.group, ColdReader(node.group, None, 0), catch_up)
        query = Query(InheritedSegment(ref, 0, 2), 0, meta.generation, ReadRecords(0, 2, 10, 10))
        for _ in range(2):
            assert ((await server.answer(query)).size, barriers) == (2, 1)
        assert await server.answer(replace(query, generation=meta.generation + 1)) == Answer(is_missing=True)


async def test_lost_segment_is_gone_and_later_data_stays_readable() -> None:
    async with running_shards(2) as deployment:
        _, path = await build_chain(deployment, (0, [b"a"]), (1, [b"b"]))

        async def report_missing(_query: Query) -> Answer:
            return Answer(is_missing=True)

        deployment.shards[0].calls.serve(segment_server.QUERY_SEGMENT, report_missing)
        gone = await deployment.shards[1].local.read(path, START)
        assert isinstance(gone, OffsetGone)
        assert (await read_page(deployment.shards[1].local, path, gone.first)).content == b"b"


async def test_size_retention_trims_inside_inherited_segment_once_its_shard_is_back() -> None:
    async with running_shards(
        2, config=dataclasses.replace(CONFIG, policies=parse_policies("chain/1 retain-bytes=4"))
    ) as deployment:
        _, path = await build_chain(deployment, (0, [b"aa", b"bb"]), (1, []))
        streams = deployment.shards[1].local
        deployment.cut(0)
        await streams.submit(append(path, b"cc"))
        await asyncio.sleep(10)
        assert lookup(deployment, path)[1].head == 0
        deployment.heal(0)
        await asyncio.sleep(20)
        assert (await read_page(streams, path)).content == b"bbcc"


async def test_inherited_data_ages_from_creation_of_fork() -> None:
    async with running_shards(
        2, config=dataclasses.replace(CONFIG, policies=parse_policies("chain/1 retain-age=60s"))
    ) as deployment:
        (source,) = await build_chain(deployment, (0, [b"a", b"b"]))
        await asyncio.sleep(100)
        path = deployment.path_on(1, "chain/1")
        streams = deployment.shards[1].local
        await streams.submit(create(path, fork=Fork(source, None, 0)))
        await asyncio.sleep(50)
        await streams.submit(append(path, b"c"))
        assert lookup(deployment, path)[1].head == 0
        deployment.cut(0)
        await asyncio.sleep(30)
        assert (await read_page(streams, path)).content == b"c"


async def test_trimmed_data_leaves_all_shards_with_its_last_fork() -> None:
    async with running_shards(2) as deployment:

        def stored() -> bytes:
            scans = (deployment.shards[shard].world.kv.scan(ColumnFamily.DATA, b"", b"\xff") for shard in range(2))
            return b"".join(key + value for scan in scans for key, value in scan)

        source, fork = await build_chain(deployment, (0, [b"inherited"]), (1, []))
        streams = deployment.shards[0].local
        await streams.submit(append(source, b"private"))
        tail = lookup(deployment, source)[1].tail_offset
        assert await streams.submit(Trim(source, None, tail.position, tail.generation)) == Trimmed(tail)
        assert b"private" not in stored()
        assert (await read_page(deployment.shards[1].local, fork)).content == b"inherited"
        await deployment.shards[1].local.submit(Delete(fork))
        assert b"inherited" not in stored()
        await streams.submit(Delete(source))
        assert b"chain/" not in stored()
