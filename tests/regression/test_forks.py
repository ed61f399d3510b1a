"""Forks: reference counting, restarts, and which readers wake when a source stream is deleted."""

import asyncio
from itertools import permutations

import pytest

from durable_streams_cluster.storage.kv import ColumnFamily
from tests.regression.http_helpers import (
    TEXT,
    delete,
    get,
    head,
    long_poll,
    post,
    put,
    response_offset,
    send_request,
    sse,
    sse_data,
    stream_url,
    summarize,
)
from tests.regression.test_races import batchings
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")


def forked_from_header(source: str) -> str:
    return f"stream-forked-from: {stream_url(source)}"


OPERATIONS = {
    "append s": f"POST {stream_url('s')}\n{TEXT}\n\nS",
    "append f": f"POST {stream_url('f')}\n{TEXT}\n\nF",
    "fork f": f"PUT {stream_url('f')}\n{forked_from_header('s')}\n\n",
    "fork g": f"PUT {stream_url('g')}\n{forked_from_header('f')}\n\n",
    "create s": f"PUT {stream_url('s')}\n{TEXT}\n\n",
    **{f"delete {path}": f"DELETE {stream_url(path)}" for path in "sfg"},
}
SOURCES = {"f": "s", "g": "f"}
RACES = [
    ("fork f", "append s", "delete s", "delete f"),
    ("fork f", "fork g", "delete s", "delete f"),
    ("fork f", "append f", "delete s", "create s"),
    ("fork g", "delete f", "delete s", "delete g"),
]


class Model:
    """A reference model in which a fork copies its inherited data, and a deleted source remains while it has forks."""

    def __init__(self) -> None:
        self.content: dict[str, str] = {}
        self.source: dict[str, str | None] = {}
        self.soft_deleted: set[str] = set()

    def fork_count(self, path: str) -> int:
        return sum(source == path for source in self.source.values())

    def apply(self, name: str) -> int:
        verb, path = name.split()
        if verb in ("append", "delete"):
            if path not in self.content or path in self.soft_deleted:
                return 410 if path in self.soft_deleted else 404
            if verb == "append":
                self.content[path] += path.upper()
            else:
                self.soft_deleted.add(path)
                self._collect(path)
            return 204
        source = SOURCES[path] if verb == "fork" else None
        if path in self.content:
            return 409 if path in self.soft_deleted or self.source[path] != source else 200
        if source is not None and (source not in self.content or source in self.soft_deleted):
            return 409 if source in self.content else 404
        self.content[path] = self.content[source] if source is not None else ""
        self.source[path] = source
        return 201

    def _collect(self, path: str | None) -> None:
        while path in self.soft_deleted and not self.fork_count(path):
            self.soft_deleted.discard(path)
            del self.content[path]
            path = self.source.pop(path)


def key_prefixes(world: World) -> list[bytes]:
    """Return the type prefix of every key in the store, except session keys. ``G`` holds the group's counters."""
    return [key[:1] for key, _ in world.kv.scan(ColumnFamily.DATA, b"", b"\xff") if key[:1] != b"O"]


async def start_concurrently(world: World, requests: list[str]) -> list[Exchange]:
    exchanges = [asgi.parse(request) for request in requests]
    for exchange in exchanges:
        exchange.start(world.app)
    await settle()
    return exchanges


async def assert_matches_model(world: World, model: Model) -> None:
    for path in "sfg":
        if path in model.content and path not in model.soft_deleted:
            assert summarize(await get(world, path)) == (200, model.content[path].encode(), False)
        else:
            assert (await head(world, path)).status == (410 if path in model.soft_deleted else 404)


def in_log_order(names: tuple[str, ...]) -> list[str]:
    """Return concurrent operations in the order in which a node proposes them.

    A delete waits for the result of an earlier create at its path, and later writes to the path wait for the delete.
    """
    created: set[str] = set()
    deferred: dict[str, list[str]] = {}
    immediate: list[str] = []
    for name in names:
        verb, path = name.split()
        if path in deferred or (verb == "delete" and path in created):
            deferred.setdefault(path, []).append(name)
        else:
            immediate.append(name)
        if verb in ("create", "fork"):
            created.add(path)
    return immediate + [name for waiting in deferred.values() for name in waiting]


async def run_race(order: tuple[str, ...], sizes: tuple[int, ...], setup: tuple[str, ...]) -> None:
    world = await start_node()
    model = Model()
    for name in ("create s", "append s", *setup):
        assert (await send_request(world, OPERATIONS[name])).status == model.apply(name)
    position = 0
    for size in sizes:
        names = order[position : position + size]
        exchanges = await start_concurrently(world, [OPERATIONS[name] for name in names])
        statuses = {name: exchange.status for name, exchange in zip(names, exchanges, strict=True)}
        assert statuses == {name: model.apply(name) for name in in_log_order(names)}
        position += size
        await assert_matches_model(world, model)
    restarted = await start_node(world.kv)
    await assert_matches_model(restarted, model)
    for path in "gfs":
        await delete(restarted, path)
    assert key_prefixes(restarted) == [b"G"], "deleted streams left keys in the store"


@pytest.mark.slow
@pytest.mark.parametrize("operations", RACES, ids=", ".join)
async def test_reference_counts_stay_correct_when_forks_race_deletes(operations: tuple[str, ...]) -> None:
    """Other servers updated reference counts separately from streams, so they leaked data or freed it too early."""
    setup = ("fork f",) if "fork g" in operations and "fork f" not in operations else ()
    for order in permutations(operations):
        for sizes in batchings(len(order)):
            try:
                await run_race(order, sizes, setup)
            except AssertionError as error:
                error.add_note(f"order {order}, batch sizes {sizes}")
                raise


async def test_retried_fork_adds_one_reference() -> None:
    """A server on a hosted key-value store counted each retry of the PUT, so the source was never freed."""
    world = await start_node()
    await put(world, "s", "one")
    for status in (201, 200, 200):
        assert (await put(world, "f", "", forked_from_header("s"))).status == status
    for path in ("s", "f"):
        assert (await delete(world, path)).status == 204
    assert (await head(world, "s")).status == 404, "a reference to the source was leaked"


async def test_fork_keeps_inherited_data_after_restart() -> None:
    """After a restart, another server derived a fork's tail from the fork's own file, losing the inherited data."""
    world = await start_node()
    fork_offset = response_offset(await put(world, "s", "inherited "))
    await put(world, "f", "", forked_from_header("s"))
    await post(world, "s", "not yours")
    await put(world, "g", "own", forked_from_header("f"))
    restarted = await start_node(world.kv)
    assert response_offset(await head(restarted, "f")) == fork_offset
    assert (await get(restarted, "f")).body == b"inherited "
    assert (await get(restarted, "g")).body == b"inherited own"
    await post(restarted, "f", "more")
    assert (await get(await start_node(world.kv), "f")).body == b"inherited more"


async def test_source_expiry_preserves_fork_data() -> None:
    """Another server removed expired streams without checking whether a fork still used their data."""
    world = await start_node()
    await put(world, "s", "inherited", "stream-ttl: 10")
    await put(world, "f", " own", forked_from_header("s"), "stream-ttl: 1000")
    await put(world, "short", "", forked_from_header("s"))
    await asyncio.sleep(30)
    assert [(await head(world, path)).status for path in ("s", "short")] == [410, 404], "the fork inherits the TTL"
    assert (await get(world, "f")).body == b"inherited own"
    await asyncio.sleep(1001)
    assert [(await head(world, path)).status for path in ("f", "s")] == [404, 404]
    assert key_prefixes(world) == [b"G"]


async def test_deleting_source_wakes_only_its_own_readers() -> None:
    """Another server did not wake readers when a stream with forks was deleted, so they waited until their timeout."""
    world = await start_node()
    await put(world, "s", "one")
    await put(world, "f", "", forked_from_header("s"))
    source_poll = await long_poll(world, "s")
    source_sse = await sse(world, "s")
    fork_readers = await long_poll(world, "f"), await sse(world, "f")
    assert (await delete(world, "s")).status == 204
    await settle()
    assert (source_poll.status, source_sse.done) == (410, True)
    assert not any(reader.done for reader in fork_readers)
    await post(world, "f", " more")
    await settle()
    assert fork_readers[0].body == b" more"
    assert sse_data(fork_readers[1]) == "one more"
    fork_readers[1].disconnect()
    await fork_readers[1].finish()


@pytest.mark.parametrize(
    ("messages", "count", "inherited"),
    [
        ('[{"a":[1,2],"b":","},2,3]', 1, b'[{"a":[1,2],"b":","}]'),
        ('[{"a":[1,2],"b":","},2,3]', 2, b'[{"a":[1,2],"b":","},2]'),
        ('["\\\\\\",]","x"]', 1, b'["\\\\\\",]"]'),
        ("[[1,2],[3,[4,5]],[]]", 2, b"[[1,2],[3,[4,5]]]"),
    ],
)
async def test_sub_offset_counts_messages_not_commas(messages: str, count: int, inherited: bytes) -> None:
    """A server with a sharded log counted the commas in the raw bytes, which split messages."""
    world = await start_node()
    await send_request(world, f"PUT {stream_url('j')}\ncontent-type: application/json\n\n{messages}")
    fork = (
        f"PUT {stream_url('f')}\n{forked_from_header('j')}\nstream-fork-offset: -1\nstream-fork-sub-offset: {count}\n\n"
    )
    assert (await send_request(world, fork)).status == 201
    assert (await get(world, "f")).body == inherited
