"""The selection and pacing of packing on a running node."""

import asyncio
from collections.abc import Generator
from dataclasses import replace

import pytest
from msgspec import structs

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service.packer import BUSY_SHARE, Pacer, Packer
from durable_streams_cluster.service.scan import StreamScanner
from durable_streams_cluster.streams import blocks
from durable_streams_cluster.streams.commands import Delete, Pack, Trim
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support import virtual_time_node
from tests.support.metrics import scrape
from tests.support.virtual_time_node import World, append, content, create, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

BODY = b"token " * 100
AGE_S = 100


def new_packer(world: World, prefixes: str = "") -> Packer:
    return Packer(world.driver.group, parse_policies(prefixes), AGE_S)


async def write(world: World, path: str, count: int = 10, ttl_s: int | None = None) -> None:
    await world.streams.submit(create(path, ttl_s))
    for _ in range(count):
        await world.streams.submit(append(path, BODY))


def count_packed(world: World, path: str) -> int:
    stream = world.driver.group.view.find_live(path)
    assert stream is not None
    return stream[1].packed_upto // len(BODY)


@pytest.mark.parametrize(("text", "seconds"), [("off", None), ("7d", 7 * 86_400)])
def test_parses_setting(text: str, seconds: int | None) -> None:
    assert Config.from_arguments({"pack-after": text}).pack_after_s == seconds


async def test_node_packs_in_background_after_configured_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(virtual_time_node, "CONFIG", replace(virtual_time_node.CONFIG, pack_after_s=20))
    world = await start_node()
    await write(world, "chat")
    background = asyncio.create_task(world.services.background.run())
    await asyncio.sleep(19)
    assert count_packed(world, "chat") == 0
    await asyncio.sleep(8)
    background.cancel()
    assert await content(world, "chat") == 10 * BODY
    samples = scrape(world.metrics)
    assert samples["packed_blocks_total{}"] == 1
    assert 0 < samples["packed_output_bytes_total{}"] < samples["packed_input_bytes_total{}"] == 10 * len(BODY)


async def test_scan_finds_old_streams_except_small_and_compacted_ones() -> None:
    world = await start_node()
    counts = {"chat": 10, "small": 2, "state/a": 10}
    for path, count in counts.items():
        await write(world, path, count)
    await asyncio.sleep(AGE_S + 1)
    await new_packer(world, "state/ compact-state=1MiB").run_round()
    assert [count_packed(world, path) for path in counts] == [10, 0, 0]


async def test_skips_json_stream_whose_metadata_enables_compaction() -> None:
    world = await start_node()
    for path, content_type in (("json", "application/json"), ("text", "text/plain")):
        await world.streams.submit(
            structs.replace(create(path), content_type=content_type, user_metadata='{"compact-state":true}')
        )
        for _ in range(10):
            await world.streams.submit(structs.replace(append(path, b'"%b"' % BODY[2:]), content_type=content_type))
    await asyncio.sleep(AGE_S + 1)
    await new_packer(world).run_round()
    assert [count_packed(world, path) for path in ("json", "text")] == [0, 10]


async def test_queue_packs_only_full_blocks_until_stream_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 10)
    monkeypatch.setattr(StreamScanner, "next_batch", lambda _: [])
    world = await start_node()
    packer = new_packer(world)
    await write(world, "chat", 28)
    await asyncio.sleep(AGE_S + 1)
    await write(world, "chat", 1)
    await packer.run_round()
    assert count_packed(world, "chat") == 20
    await asyncio.sleep(AGE_S + 1)
    await packer.run_round()
    assert count_packed(world, "chat") == 29


@pytest.mark.parametrize("is_trim", [False, True])
async def test_keeps_data_deleted_during_build_out_of_log(monkeypatch: pytest.MonkeyPatch, *, is_trim: bool) -> None:
    world = await start_node()
    await write(world, "chat")
    await asyncio.sleep(AGE_S + 1)
    group = world.driver.group
    run = Pacer.run
    deleted_at = []

    async def run_and_delete(pacer: Pacer, slices: Generator[None, None, object]) -> object:
        result = await run(pacer, slices)
        if isinstance(result, Pack):
            await group.propose(Trim("chat", result.stream_id, len(BODY)) if is_trim else Delete("chat"))
            deleted_at.append(group.view.applied.index)
        return result

    monkeypatch.setattr(Pacer, "run", run_and_delete)
    await new_packer(world).run_round()
    assert deleted_at == [group.view.applied.index]


async def test_packing_neither_renews_ttl_nor_wakes_readers() -> None:
    world = await start_node()
    await write(world, "chat", ttl_s=AGE_S + 10)
    changed: list[str] = []
    world.driver.group.notifier.subscribe(lambda paths, _: changed.extend(paths))
    await asyncio.sleep(AGE_S + 1)
    await new_packer(world).run_round()
    assert (count_packed(world, "chat"), changed) == (10, [])
    await asyncio.sleep(10)
    assert not await stream_exists(world, "chat")


@pytest.mark.parametrize(
    ("pressure", "packed"), [(DiskPressure.NORMAL, 0), (DiskPressure.MODERATE, 10), (DiskPressure.HIGH, 0)]
)
async def test_packs_early_on_low_disk_but_never_uses_reserve(
    monkeypatch: pytest.MonkeyPatch, pressure: DiskPressure, packed: int
) -> None:
    world = await start_node()
    await write(world, "chat")
    await asyncio.sleep(61)
    monkeypatch.setattr(GroupHandle, "disk_pressure", pressure)
    await new_packer(world).run_round()
    assert count_packed(world, "chat") == packed


@pytest.mark.parametrize(("traffic", "share"), [("none", 1), ("writes", BUSY_SHARE), ("reads", BUSY_SHARE)])
async def test_pacer_limits_work_only_under_traffic(traffic: str, share: float) -> None:
    loop = asyncio.get_running_loop()
    metrics = Metrics()
    work_s = 0.0
    started_s = loop.time()
    metrics.monotonic_ns = lambda: round((loop.time() - started_s + work_s) * 1e9)
    pacer = Pacer(metrics)

    def work() -> Generator[None]:
        nonlocal work_s
        for _ in range(200):
            work_s += 0.001
            pacer.has_new_writes = traffic == "writes"
            metrics.read_bytes += traffic == "reads"
            yield

    await pacer.run(work())
    assert work_s / (metrics.monotonic_ns() / 1e9) == pytest.approx(share, rel=0.05)


async def test_reads_no_record_of_a_stream_that_is_too_new(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    await write(world, "chat")
    packer = new_packer(world)
    with monkeypatch.context() as patch:
        patch.setattr(world.driver.group.view, "timed_records", lambda *_: pytest.fail("a record was read"))
        await packer.run_round()
    await asyncio.sleep(AGE_S + 1)
    await packer.run_round()
    assert count_packed(world, "chat") == 10
