"""Reads of data in the bucket: their requests, their memory, and their behavior when the bucket fails."""

import asyncio
from random import Random

import pytest

from durable_streams_cluster.api.interface import BytePosition, OffsetSentinel, Page, Since, Tail
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import DataLoss, Unavailable
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.streams import blocks, packing
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork, Trim, WriteCommand
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Created
from tests.cluster.cold_tier.harness import BODY, ColdNode, start_cold_node
from tests.support.memory_shares import override_shares
from tests.support.virtual_time_node import append, create, start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]


async def start_with_chat(count: int = 10, **options: object) -> tuple[ColdNode, list[Offset]]:
    node = await start_cold_node(**options)  # type: ignore[arg-type]
    offsets = await node.write("chat", count)
    await node.offload()
    node.bucket.requests.clear()
    return node, offsets


async def test_concurrent_readers_of_chat_share_one_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 8)
    node, _ = await start_with_chat(80)
    assert len(node.extents("chat")) == 10
    assert await asyncio.gather(*(node.content("chat") for _ in range(5))) == 5 * [80 * BODY]
    assert node.bucket.requests == {"get": 1}


async def test_long_read_prefetches_within_memory_limit() -> None:
    node = await start_cold_node()
    rng = Random(1)
    bodies = [rng.randbytes(128 * KIB) for _ in range(256)]
    await node.write("log", len(bodies), iter(bodies).__next__)
    await node.offload()
    node.bucket.requests.clear()
    page = await node.streams.read("log", OffsetSentinel.START)
    assert isinstance(page, Page)
    await asyncio.sleep(1)
    node.bucket.is_down = True
    assert isinstance(await node.streams.read("log", page.next), Page)
    node.bucket.is_down = False
    assert await node.content("log") == b"".join(bodies)
    assert node.bucket.requests["get"] <= 20
    assert sum(map(len, node.view.cold_blocks.values())) <= Limits().shares.cold_block_bytes


@pytest.mark.parametrize("start", [Tail(790), Since(0)], ids=["backward scan", "search by time"])
async def test_search_needs_few_requests(monkeypatch: pytest.MonkeyPatch, start: Tail | Since) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 8)
    node, _ = await start_with_chat(800)
    page = await node.streams.read("chat", start)
    assert isinstance(page, Page)
    assert len(page.bodies) == (790 if isinstance(start, Tail) else 800)
    assert node.bucket.requests["get"] <= 8


async def test_recent_and_live_reads_and_retention_need_no_bucket() -> None:
    node = await start_cold_node(prefixes="chat retain-age=30s")
    await node.write("chat", 10, lambda: BODY + b"\r")
    await node.offload()
    await node.write("chat", 10, lambda: BODY + b"\r")
    await node.offload()
    since = Since(node.group.wall_ms())
    cold_end = node.meta("chat").tail_offset
    node.bucket.requests.clear()
    await node.write("chat", 2, lambda: b"\nnew")
    for start in (cold_end, Tail(2), since):
        page = await node.streams.read("chat", start)
        assert isinstance(page, Page)
        assert (page.bodies, page.after_cr) == (2 * [b"\nnew"], True)
    assert isinstance(await node.streams.submit(create("fork", fork=Fork("chat", cold_end, 0))), Created)
    await asyncio.sleep(10)
    await node.streams.retention.run_round()
    assert node.meta("chat").head == node.extents("chat")[0].end
    assert not node.bucket.requests


async def test_outage_fails_cold_reads_without_naming_the_bucket() -> None:
    node, offsets = await start_with_chat()
    node.bucket.is_down = True
    assert node.streams.read_nowait("chat", OffsetSentinel.START) is None
    for write in (create("fork", fork=Fork("chat", offsets[0], 0)), Trim("chat", None, 600, offsets[0].generation)):
        with pytest.raises(Unavailable, match=r"the bucket is unavailable$"):
            await node.streams.submit(write)
    with pytest.raises(Unavailable, match=r"the bucket is unavailable$"):
        await node.content("chat")
    node.bucket.is_down = False
    assert await node.content("chat") == 10 * BODY


async def test_hanging_bucket_delays_no_other_read_and_bounds_abandoned_downloads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    override_shares(monkeypatch, cold_block_bytes=5 * KIB)
    node = await start_cold_node()
    for number in range(30):
        await node.write(f"chat{number}")
    await node.offload()
    await node.write("hot", 400)
    node.bucket.requests.clear()
    node.bucket.responding.clear()
    for number in range(20):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.content(f"chat{number}"), 0.1)
    waiting = [asyncio.create_task(node.content(f"chat{number}")) for number in range(20, 30)]
    assert await node.content("hot") == 400 * BODY
    assert node.bucket.requests["get"] == 5
    node.bucket.responding.set()
    assert await asyncio.gather(*waiting) == 10 * [10 * BODY]


async def test_large_blocks_load_one_at_a_time_and_do_not_delay_small_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    override_shares(monkeypatch, cold_block_bytes=MIB)
    node = await start_cold_node()
    rng = Random(1)
    for path in "ab":
        await node.write(path, 1, lambda: rng.randbytes(3 * MIB))
    await node.write("chat")
    await node.offload()
    node.bucket.requests.clear()
    node.bucket.responding.clear()
    reads = [asyncio.create_task(node.content(path)) for path in ("a", "b", "chat")]
    await asyncio.sleep(1)
    assert node.bucket.requests["get"] == 2
    node.bucket.responding.set()
    assert list(map(len, await asyncio.gather(*reads))) == [3 * MIB, 3 * MIB, 10 * len(BODY)]


async def test_retries_damaged_download_once() -> None:
    node, _ = await start_with_chat()
    node.bucket.damaged_gets = 1
    assert await node.content("chat") == 10 * BODY


@pytest.mark.parametrize("damage", ["missing", "truncated", "swapped"])
async def test_lost_block_is_an_error_that_does_not_stop_the_node(damage: str) -> None:
    node = await start_cold_node()
    await node.write("a")
    await node.write("b")
    await node.offload()
    ((path, content),) = node.bucket.objects.items()
    half = len(content) // 2
    node.bucket.objects = {"missing": {}, "truncated": {path: content[:9]}, "swapped": {path: content[half:] * 2}}[
        damage
    ]
    with pytest.raises(DataLoss):
        await node.content("a")
    assert not node.group.has_failed
    node.bucket.objects = {path: content}
    assert await node.content("a") == 10 * BODY


async def test_catches_up_before_it_reports_a_lost_block(monkeypatch: pytest.MonkeyPatch) -> None:
    node, _ = await start_with_chat()
    node.bucket.objects.clear()

    async def apply_deletion(*_args: object, **_options: object) -> None:
        await node.group.propose(Delete("chat"))

    monkeypatch.setattr(node.group, "read_barrier", apply_deletion)
    assert not isinstance(await node.streams.read("chat", OffsetSentinel.START, linearizable=False), Page)


def draw_command(rng: Random, node: ColdNode, path: str, offsets: list[Offset]) -> WriteCommand:
    if node.view.find_live(path) is None:
        source = rng.choice("abcd")
        fork = Fork(source, rng.choice(offsets), rng.randrange(2)) if offsets and rng.random() < 0.7 else None
        return Create(path, "text/plain", None, None, False, b"", fork, reuses_deleted_path=True)
    action = rng.choices(("append", "trim", "delete"), (20, 1, 1))[0]
    if action == "append" or not offsets:
        return append(path, rng.choice((b"", b"\n")) + b"%d" % rng.randrange(10**9) + rng.choice((b"", b"\r")))
    offset = rng.choice(offsets)
    return Trim(path, None, offset.position, offset.generation) if action == "trim" else Delete(path)


@pytest.mark.parametrize("rng_seed", range(3))
async def test_service_answers_as_without_a_bucket(monkeypatch: pytest.MonkeyPatch, rng_seed: int) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 5)
    monkeypatch.setattr(packing, "MIN_PACK_BYTES", 1)
    override_shares(monkeypatch, cold_block_bytes=2 * KIB, page_cache_bytes=1)
    rng = Random(rng_seed)
    cold = await start_cold_node()
    plain = await start_node()
    offsets: list[Offset] = []
    times_ms = [0]

    async def outcome_of(request: asyncio.Future[object]) -> object:
        try:
            result = await request
        except BadRequest as error:
            return str(error)
        if isinstance(result, Page):
            return result.start, result.next, result.bodies, result.up_to_date, result.at_start
        return result

    for _ in range(400):
        path = rng.choice("abcd")
        command = draw_command(rng, cold, path, offsets[-12:])
        expected, actual = await asyncio.gather(*(outcome_of(node.streams.submit(command)) for node in (plain, cold)))
        assert actual == expected
        if isinstance(command, Append):
            offsets.append(cold.meta(path).tail_offset)
            times_ms.append(cold.meta(path).appended_wall_ms)
        if rng.random() < 0.1:
            await (cold.offload() if rng.random() < 0.7 else cold.sweep())
        before = rng.choice([None, *offsets[-12:]])
        for start in (
            before or OffsetSentinel.START,
            Tail(rng.randrange(20), before),
            Since(rng.choice(times_ms) + rng.randrange(2)),
            BytePosition(rng.randrange(300)),
        ):
            max_bytes = rng.choice((None, 30))
            limit = rng.choice((None, 3))
            reads = (node.streams.read(path, start, max_bytes, limit=limit) for node in (plain, cold))
            expected, actual = [await outcome_of(read) for read in reads]  # type: ignore[arg-type]
            assert actual == expected
    assert cold.bucket.requests["get"] > 200
