"""Writes are acknowledged and visible only once they are durable, and they survive crashes."""

import asyncio
import os
from pathlib import Path

import pytest

from durable_streams_cluster.common.limits import MAX_TTL_S
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import Append, Command, Create, Delete, Fork, Producer
from durable_streams_cluster.streams.outcomes import Appended
from tests.cluster.replica.harness import Node, create
from tests.cluster.storage.crashes import crash, header_offsets, list_wals
from tests.regression.disk_node import run_disk_node
from tests.regression.http_helpers import (
    close,
    delete,
    get,
    head,
    long_poll,
    post,
    put,
    response_offset,
    sse,
    sse_data,
    start_request,
    stream_url,
    summarize,
)
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")

PRODUCER = ("producer-id: p", "producer-epoch: 0")

# --- A crash after each write


def producer_append(seq: int, *, close: bool = False) -> Append:
    return Append("s", "text/plain", b"%d" % seq, close, None, Producer("p", 0, seq))


def test_producer_retry_is_deduplicated_after_crash_at_any_point() -> None:
    """Another server wrote the producer state after the data. After a crash in between, it stored a retry twice."""
    node = Node().boot()
    node.commit(create("s"))
    batches = [producer_append(0), producer_append(1), producer_append(2, close=True)]
    initial_batches = len(node.batches)
    outcomes = []
    for command in batches:
        outcomes.append(node.commit(command))
        for surviving_batches in range(initial_batches, len(node.batches) + 1):
            restarted = Node(node.batches[:surviving_batches]).boot()
            for retried, outcome in zip(batches, outcomes, strict=False):
                actual = restarted.commit(retried)
                # Once the stream is closed, retries of earlier batches are rejected.
                if outcome is outcomes[-1] or not outcomes[-1].closed:
                    assert isinstance(actual, Appended)
                    assert actual.next_offset == outcome.next_offset, "the retry must return the original offset"
            assert restarted.content("s") == b"012"[: len(outcomes)], "each batch must be stored once, in order"


HISTORY: list[tuple[str, Command]] = [
    ("create", create("s")),
    ("append", Append("s", "text/plain", b"1", False, None, None)),
    ("fork", Create("f", "text/plain", None, None, False, b"F", Fork("s", None, 0))),
    ("close", Append("s", None, b"", True, None, None)),
    ("delete", Delete("s")),
    ("delete the fork", Delete("f")),
    ("create again", create("s", ttl_s=10)),
    ("append again", Append("s", "text/plain", b"2", False, b"5", None)),
]


def stream_states(node: Node) -> list[object]:
    """Return the metadata and the content of streams ``s`` and ``f``."""
    view = node.replica.store.committed
    states: list[object] = []
    for path in ("s", "f"):
        ref = view.find(path)
        states.append((ref and view.meta(ref), node.content(path)))
    return states


def test_every_acknowledged_operation_survives_crash() -> None:
    """Other servers logged only data, so a crash undid acknowledged deletes, creates, closes and forks."""
    node = Node().boot()
    for name, command in HISTORY:
        before = stream_states(node)
        initial_batches = len(node.batches)
        node.propose(command, name)
        node.settle()
        after = stream_states(node)
        assert before != after
        assert name in node.outcomes
        for surviving_batches in range(initial_batches, len(node.batches) + 1):
            actual = stream_states(Node(node.batches[:surviving_batches]).boot())
            # A command writes its log entry first and the applied state second. The acknowledgement waits only for the
            # fsync of the log entry, from which recovery rebuilds the state.
            assert actual == (after if surviving_batches > initial_batches else before), (
                f"{name}, after {surviving_batches - initial_batches} writes"
            )


# --- Acknowledgement and visibility


async def test_append_is_invisible_until_durable() -> None:
    """Other servers read to the end of the file, so readers received bytes that a power loss then discarded."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    poll = await long_poll(world, "s")
    stream = await sse(world, "s", "now")
    world.disk.hold = True
    writes = [asyncio.ensure_future(request) for request in (post(world, "s", "two"), close(world, "s"))]
    await settle()
    assert world.disk.waiting == 1
    assert summarize(await get(world, "s")) == (200, b"one", False)
    assert response_offset(await head(world, "s")) == tail
    assert not poll.done
    assert sse_data(stream) == ""
    assert not any(write.done() for write in writes)
    world.disk.release()
    await asyncio.gather(*writes)
    await settle()
    assert summarize(poll) == (200, b"two", True)
    assert sse_data(stream) == "two"


async def test_create_and_delete_are_invisible_until_durable() -> None:
    """Creation and deletion follow the same durability rule as appends."""
    world = await start_node()
    await put(world, "old", "x")
    world.disk.hold = True
    writes = [asyncio.ensure_future(request) for request in (put(world, "new", "x"), delete(world, "old"))]
    await settle()
    assert [(await head(world, path)).status for path in ("old", "new")] == [200, 404]
    world.disk.release()
    assert [(await write).status for write in writes] == [201, 204]
    assert [(await head(world, path)).status for path in ("old", "new")] == [404, 200]


@pytest.mark.parametrize("stuck_in", ["log", "queue"])
@pytest.mark.parametrize(
    ("kind", "headers", "unknown_outcome_status"),
    [
        ("plain", (), 409),
        ("producer", (*PRODUCER, "producer-seq: 0"), 504),
        ("closing", ("stream-closed: true",), 409),
    ],
)
async def test_timed_out_append_reports_accurate_outcome_and_retry_is_deduplicated(
    kind: str, headers: tuple[str, ...], unknown_outcome_status: int, stuck_in: str
) -> None:
    """A server with a sharded log returned 500 but stored the append later, then dropped or duplicated the retry."""
    world = await start_node()
    await put(world, "s", "")
    await put(world, "other", "")
    world.disk.hold = True
    earlier_requests = [await start_request(world, f"POST {stream_url('other')}\ncontent-type: text/plain\n\nx")]
    if stuck_in == "log":
        world.disk.release()
        await settle()
        world.disk.hold = True
    lines = "\n".join([f"POST {stream_url('s')}", "content-type: text/plain", *headers, "", "body"])
    first = await start_request(world, lines)
    await asyncio.sleep(world.limits.proposal_timeout_s + 1)
    world.driver.fail_overdue_requests()
    await settle()
    assert first.status == (unknown_outcome_status if stuck_in == "log" else 503)
    world.disk.release()
    await settle()
    stored = summarize(await get(world, "s"))
    assert stored == (200, b"body" if stuck_in == "log" else b"", kind == "closing" and stuck_in == "log")
    if kind == "producer":
        retry = await post(world, "s", "body", *headers)
        assert retry.status == (204 if stuck_in == "log" else 200)
        assert (await get(world, "s")).body == b"body"
    assert [exchange.done for exchange in earlier_requests] == [True]


async def test_timed_out_close_can_be_retried() -> None:
    """A close stores no data, so it is safe to retry. Clients retry a 504 automatically, but not a 409."""
    world = await start_node()
    await put(world, "s", "x")
    world.disk.hold = True
    first = await start_request(world, f"POST {stream_url('s')}\nstream-closed: true\n\n")
    await asyncio.sleep(world.limits.proposal_timeout_s + 1)
    world.driver.fail_overdue_requests()
    await settle()
    assert first.status == 504
    world.disk.release()
    await settle()
    assert (await close(world, "s")).status == 204


# --- Restarts


async def test_sliding_ttl_survives_restart() -> None:
    """Another server did not persist the last access time, so every stream with a TTL was gone after a restart."""
    world = await start_node()
    await put(world, "s", "x", "stream-ttl: 100")
    await asyncio.sleep(60)
    assert (await get(world, "s")).status == 200
    restarted = await start_node(world.kv)
    await asyncio.sleep(95)
    assert (await head(restarted, "s")).status == 200, "the read must renew the TTL although it appends nothing"
    assert (await head(restarted, "s")).header(b"stream-ttl") == b"100"
    await asyncio.sleep(20)
    assert (await head(restarted, "s")).status == 404, "the stream must still expire"


@pytest.mark.parametrize("seconds", [0, 1, MAX_TTL_S, MAX_TTL_S + 1, 2**53, 2**63, 2**64 - 1, 2**64, 10**40])
async def test_ttl_of_any_size_is_honored_or_rejected(seconds: int) -> None:
    """Another server panicked on integer overflow when it added the largest TTL to the current time."""
    world = await start_node()
    is_accepted = seconds <= MAX_TTL_S
    assert (await put(world, "s", "x", f"stream-ttl: {seconds}")).status == (201 if is_accepted else 400)
    world = await start_node(world.kv)
    await world.services.background.expire_streams()
    await asyncio.sleep(min(0.9 * seconds, 1_000))
    assert (await get(world, "s")).status == (200 if is_accepted and seconds else 404)


@pytest.mark.loop("asyncio")
async def test_appends_after_torn_tail_are_readable(tmp_path: Path) -> None:
    """The reference server kept the torn frame, so appends acknowledged after it could not be read."""
    async with run_disk_node(tmp_path / "node") as node:
        await put(node, "s", "one ")
        await post(node, "s", "two ")
        copy = crash(tmp_path / "node")
    newest = list_wals(copy)[-1]
    last = newest.read_bytes()[header_offsets(newest)[-1] :]
    with newest.open("ab") as file:
        file.write(last[: len(last) // 2])
    for number in (3, 4):
        async with run_disk_node(copy) as restarted:
            assert (await get(restarted, "s")).body.startswith(b"one two ")
            await post(restarted, "s", f"{number} ", *PRODUCER, f"producer-seq: {number - 3}")
            crash_image = crash(copy)
    async with run_disk_node(crash_image) as last:
        assert (await get(last, "s")).body == b"one two 3 4 "


def test_database_directory_entry_is_fsynced_on_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other servers fsynced files but not their directory, so a power loss could remove a new stream entirely."""
    db_existed: list[bool] = []
    fsync = os.fsync

    def recording_fsync(fd: int) -> None:
        fsync(fd)
        if Path(os.readlink(f"/proc/self/fd/{fd}")) == tmp_path / "node":
            db_existed.append((tmp_path / "node" / "db").is_dir())

    monkeypatch.setattr(os, "fsync", recording_fsync)
    RocksKv.open(tmp_path / "node", memory_budget=2**24).close()
    assert any(db_existed), "the parent of db/ must be fsynced; RocksDB fsyncs only the contents of db/"
