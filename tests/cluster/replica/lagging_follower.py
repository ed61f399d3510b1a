"""Helpers for tests in which a follower needs entries that the other members have compacted."""

import pytest

from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.messages import PeerMessage, SnapshotChunk
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Created
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.three_replicas import Trio

BODY = bytes(1_000)
NOT_HEARD_TICKS = 60
"""After this many ticks, the leader no longer retains its log for a partitioned follower."""


@pytest.fixture(autouse=True)
def short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 20_000)


def lagging(appends: int = 100) -> Trio:
    """Return a cluster in which ``n3`` is partitioned, needs a snapshot, and still has the deleted stream ``old``."""
    trio = Trio().boot()
    for path in ("old", "kept"):
        assert isinstance(trio.done(create(path, ttl_s=3600)), Created)
        trio.done(append(path, b"first"))
    trio.tick(10)
    trio.cut.add("n3")
    trio.tick(NOT_HEARD_TICKS)
    trio.done(Delete("old"))
    for number in range(appends):
        trio.done(append("kept", b"%d" % (number % 10) + BODY))
    trio.done(create("new"))
    trio.tick(2)
    assert trio.leader.replica.core.log.first > 10
    return trio


def everything(node: Node) -> dict[bytes, bytes]:
    """Return the node's data with install epochs normalized, and assert that no other epoch has keys left."""
    installs = node.kv.get(Family.DATA, keys.INSTALLS)
    epoch = codecs.decode_installs(installs).current if installs is not None else 0
    found = {}
    for key, value in node.kv.scan(Family.DATA, b"", b"\xff"):
        assert keys.epoch_of(key) in (None, epoch), f"key from an obsolete epoch: {key!r}"
        if key[:1] != b"I":
            found[keys.with_epoch(key, 0)] = value
    return found


def agree(trio: Trio) -> None:
    trio.tick(20)
    first, second, third = (everything(node) for node in trio.nodes.values())
    assert first == second == third


def pieces(trio: Trio) -> list[tuple[int, int]]:
    """Return a list that records the attempt and number of every chunk sent from now on."""
    seen: list[tuple[int, int]] = []
    passes = trio.passes

    def notes(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            seen.append((message.attempt, message.number))
        return passes(sender, to, message)

    trio.passes = notes
    return seen


def far_behind(trio: Trio, reached: int) -> None:
    """Deliver the snapshot to ``n3`` up to chunk ``last_chunk``, and drop the later chunks."""
    trio.passes = lambda sender, to, message: not (isinstance(message, SnapshotChunk) and message.number > reached)
    trio.cut.clear()
    trio.tick(5)
    trio.passes = lambda sender, to, message: True
