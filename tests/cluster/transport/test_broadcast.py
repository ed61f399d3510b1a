"""Tests that a broadcast reaches every local and remote subscriber exactly once."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.transport import broadcast
from durable_streams_cluster.transport.broadcast import MARK, Broadcaster
from tests.cluster.transport.harness import Node, run
from tests.support.virtual_time_node import simulate

Heard = list[tuple[str, bytes]]


class Wire:
    """A transport that delivers broadcast payloads to the other nodes synchronously."""

    def __init__(self) -> None:
        self.told = list[bytes]()
        self.delivered: list[Callable[[bytes], None]] = []

    def tell_all(self, payload: bytes) -> None:
        self.told.append(payload)
        for deliver in self.delivered:
            deliver(payload)


def listener(node: Broadcaster) -> Heard:
    heard: Heard = []
    node.subscribe(object(), lambda where, words: heard.append((where, words)))
    return heard


def test_all_others_hear_it_once() -> None:
    async def main() -> None:
        wire, back, raft = Wire(), Wire(), list[bytes]()
        one, other = Broadcaster(wire.tell_all), Broadcaster(back.tell_all)
        deliver = other.intercept(lambda _, __, payload: raft.append(payload))
        wire.delivered.append(lambda payload: deliver(NodeId("n1"), 1, payload))
        me, mine = object(), Heard()
        one.subscribe(me, lambda where, words: mine.append((where, words)))
        here, there = listener(one), listener(other)
        for number in range(3):
            one.publish(me, "a", b"%d" % number)
        said = [("a", b"0"), ("a", b"1"), ("a", b"2")]
        assert (mine, here, there) == ([], said, [])
        await asyncio.sleep(1)
        assert there == said
        assert len(wire.told) == 1, "messages published together must share a payload"
        assert back.told == [], "received messages must not be broadcast again"
        deliver(NodeId("n1"), 1, b"raft message")
        assert raft == [b"raft message"]
        one.unsubscribe(me)
        other.publish(object(), "a", b"x")
        assert mine == []

    simulate(main)


def test_much_is_not_gathered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "MAX_BATCH_BYTES", 10)

    async def main() -> None:
        wire = Wire()
        node = Broadcaster(wire.tell_all)
        for _ in range(4):
            node.publish(None, "a", b"12345")
        assert len(wire.told) == 2
        await asyncio.sleep(1)
        assert len(wire.told) == 2

    simulate(main)


def test_what_cannot_be_read_hurts_nobody(caplog: pytest.LogCaptureFixture) -> None:
    node = Broadcaster(None)
    heard = listener(node)
    deliver = node.intercept(lambda *_: None)
    with caplog.at_level(logging.WARNING):
        for junk in (b"", b"\xff", b"\x91\x01", b"\x91\x92\xa1\xff\xc4\x01a"):
            deliver(NodeId("n1"), 1, MARK + junk)
    assert heard == []
    assert caplog.text.count("malformed broadcast") == 4


def test_broadcast_reaches_connected_peers() -> None:
    async def main() -> None:
        one, two = Node("one", "two"), Node("two", "one")
        async with AsyncExitStack() as stack:
            for node in (one, two):
                await node.peers.start()
                stack.push_async_callback(node.peers.stop)
            one.peers.tell_all(b"dropped")
            one.dials(two)
            await one.until(lambda: one.is_connected(two))
            one.peers.tell_all(b"delivered")
            await two.until(lambda: two.received[one.id] == [b"delivered"])

    run(main())
