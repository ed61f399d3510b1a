"""The ordered map in a stream."""

import asyncio
import random

import pytest

from durable_streams_client import RetentionGoneError, sync
from durable_streams_client.integrations.langgraph.record_log import RecordCache, RecordLog
from durable_streams_client.integrations.langgraph.stream_map import MAX_NODE_VALUE_BYTES, StreamMap


async def open_map(client: sync.Client) -> StreamMap:
    entries = StreamMap(RecordLog(client.inner, "map", RecordCache()))
    await entries.create(b"name", None)
    return entries


@pytest.mark.slow
def test_scans_match_sorted_dictionary(client: sync.Client) -> None:
    async def scenario() -> None:
        rng = random.Random(1)
        model = {}
        writers = [await open_map(client), await open_map(client)]

        def random_key(length: int) -> bytes:
            return bytes(rng.choices(b"\x00\x01\x7f\xff", k=length))

        for step in range(100):
            key = random_key(3)
            value = b"%d" % step * rng.choice([1, 1, MAX_NODE_VALUE_BYTES + 1])
            model[key] = value
            writers[0].update(key, lambda _, value=value: value)
            if rng.random() < 0.3:
                await writers[0].commit()
                rng.shuffle(writers)
        await writers[0].commit()
        reader = await open_map(client)
        for _ in range(50):
            prefix = random_key(rng.randrange(4))
            below = rng.choice([None, random_key(rng.randrange(1, 4))])
            expected = [(k, v) for k, v in model.items() if k.startswith(prefix) and (below is None or k < below)]
            assert [entry async for entry in reader.scan(prefix, below)] == sorted(expected, reverse=True)

    client.loop.run(scenario())


@pytest.mark.parametrize("size", [1, MAX_NODE_VALUE_BYTES + 1])
def test_concurrent_updates_are_all_applied(client: sync.Client, size: int) -> None:
    async def add(byte: int) -> None:
        entries = await open_map(client)
        entries.update(b"key", lambda value: value + bytes([byte]) * size)
        await entries.commit()

    async def scenario() -> list[int]:
        await asyncio.gather(*map(add, range(5)))
        _, value = await anext((await open_map(client)).scan(b""))
        return sorted(value[::size])

    assert client.loop.run(scenario()) == [0, 1, 2, 3, 4]


def test_update_fails_if_stream_was_recreated(client: sync.Client) -> None:
    stale = client.loop.run(open_map(client))
    client.stream("map").delete()
    client.loop.run(open_map(client))
    stale.update(b"key", lambda _: b"value")
    with pytest.raises(RetentionGoneError):
        client.loop.run(stale.commit())
