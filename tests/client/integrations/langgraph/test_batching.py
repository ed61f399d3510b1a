"""Concurrent writes share appends, and the cache of records never hides a change."""

import asyncio
from typing import Any

import pytest

from durable_streams_client import StreamNotFoundError, sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver, record_log
from durable_streams_client.integrations.langgraph.record_log import RecordCache
from tests.client.integrations.langgraph.conftest import Network
from tests.client.integrations.langgraph.test_deletion import in_run, unsaved_checkpoint
from tests.client.integrations.langgraph.test_saver import config, load_values, put


def write_concurrently(client: sync.Client, saver: DurableStreamsSaver, targets: list[Any]) -> list[Any]:
    async def write_all() -> list[Any]:
        writes = [saver.aput_writes(target, [("x", number)], str(number)) for number, target in enumerate(targets)]
        return await asyncio.gather(*writes, return_exceptions=True)

    return client.loop.run(write_all())


def test_concurrent_writes_share_appends(client: sync.Client, network: Network) -> None:
    saver = DurableStreamsSaver(client)
    target = put(saver, config())
    network.reads = 0
    network.writes = 0
    assert write_concurrently(client, saver, [target] * 500) == [None] * 500
    assert network.reads + network.writes <= 5
    assert [value for _, _, value in DurableStreamsSaver(client).get_tuple(config()).pending_writes] == [*range(500)]


def test_rejected_write_does_not_fail_its_batch(client: sync.Client) -> None:
    saver = DurableStreamsSaver(client)
    older = unsaved_checkpoint()
    target = put(saver, config())
    rejected, accepted = write_concurrently(client, saver, [in_run(older), in_run(target)])
    assert isinstance(rejected, StreamNotFoundError)
    assert accepted is None
    assert saver.get_tuple(config()).pending_writes == [("1", "x", 1)]


def test_history_is_read_in_segments_and_then_cached(client: sync.Client, network: Network) -> None:
    writer = DurableStreamsSaver(client)
    parent = config()
    for step in range(30):
        parent = put(writer, parent, value=str(step) * 300)
    reader = DurableStreamsSaver(client)
    for max_reads in (5, 1):
        network.reads = 0
        values = [item.checkpoint["channel_values"]["value"] for item in reader.list(config())]
        assert values == [str(step) * 300 for step in reversed(range(30))]
        assert network.reads <= max_reads


def test_changes_of_another_process_are_visible_at_once(client: sync.Client) -> None:
    cached = DurableStreamsSaver(client)
    other = DurableStreamsSaver(client)
    for life in "ab":
        first = put(other, config(), value=life * 300)
        assert load_values(cached, config()) == {"value": life * 300}
        other.put_writes(first, [("value", life)], "task")
        assert cached.get_tuple(first).pending_writes == [("task", "value", life)]
        put(other, first, value="second")
        assert load_values(cached, config()) == {"value": "second"}
        other.prune(["t"])
        assert cached.get_tuple(first) is None
        other.delete_thread("t")
        assert cached.get_tuple(config()) is None


def test_cache_evicts_least_recently_used_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_log, "MAX_CACHE_BYTES", 25_000)
    cache = RecordCache()
    for address in "abac":
        cache.add(b"log", address, bytes(10_000))
    assert [address for address in "abc" if cache.get(b"log", address)] == ["a", "c"]
    assert cache.get(b"other log", "a") is None
