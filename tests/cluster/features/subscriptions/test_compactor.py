"""Tests that compaction bounds a subscription's log without changing the state that readers derive from it."""

import asyncio

import pytest

from durable_streams_cluster.features.subscriptions import compactor
from durable_streams_cluster.features.subscriptions.index import LOGS, Known
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.metadata import StreamMeta
from tests.cluster.features.subscriptions.harness import Office, play, pull


def state(known: Known) -> object:
    return known.definition, known.lease, known.links, list(known.pending), known.offset


def log_of(office: Office) -> StreamMeta:
    found = office.world.streams.lifetimes.here(f"{LOGS}sub")
    assert isinstance(found, tuple)
    return found[1]


@pytest.mark.parametrize("links_per_record", [3, 1000])
def test_a_log_that_is_written_to_all_the_time(links_per_record: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "COMPACTION_THRESHOLD_BYTES", 4000)
    monkeypatch.setattr("durable_streams_cluster.features.subscriptions.model.MAX_LINKS_PER_RECORD", links_per_record)

    async def main(office: Office) -> None:
        await office.write("wake")
        for number in range(10):
            await office.write(f"a/{number}", 1)
        await office.ask("create", body=pull(streams=["b"]))
        late = Office(office.world, seed=2)
        await asyncio.sleep(0.1)
        late.end()
        for number in range(100):
            await office.write(f"a/{number % 20}", number)
            await office.report(await office.claim())
            if number == 50:
                await office.world.streams.delete(Delete("a/7"))
        await asyncio.sleep(1)
        log = log_of(office)
        assert log.base is not None
        assert log.tail > 20_000
        assert log.tail - log.base.upto + log.base.size < 8_000
        known = office.subscribed.by_name["sub"]
        assert known.links["b"].explicit
        for reader in (Office(office.world, seed=3), late):
            await reader.subscribed.learn()
            assert state(reader.subscribed.by_name["sub"]) == state(known)
            reader.end()

    play(main)
