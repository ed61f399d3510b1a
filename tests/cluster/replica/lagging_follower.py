"""A follower that lacks what the log of the others has no more."""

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
"""Then nothing is held any more for who is cut off."""


@pytest.fixture(autouse=True)
def short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "KEPT_LOG_BYTES", 20_000)


def lagging(appends: int = 100) -> Trio:
    """``n3`` has a stream ``old`` that is gone elsewhere, and lacks what the others' logs have no more."""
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
    """What the node shows, by key, as if it had never installed anything; and nothing else is stored."""
    installs = node.kv.get(Family.DATA, keys.INSTALLS)
    epoch = codecs.decode_installs(installs).current if installs is not None else 0
    found = {}
    for key, value in node.kv.scan(Family.DATA, b"", b"\xff"):
        assert keys.epoch_of(key) in (None, epoch), f"left of another epoch: {key!r}"
        if key[:1] != b"I":
            found[keys.with_epoch(key, 0)] = value
    return found


def agree(trio: Trio) -> None:
    trio.tick(20)
    first, second, third = (everything(node) for node in trio.nodes.values())
    assert first == second == third


def pieces(trio: Trio) -> list[tuple[int, int]]:
    """Attempt and number of each piece, as they leave from now on."""
    seen: list[tuple[int, int]] = []
    passes = trio.passes

    def notes(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            seen.append((message.attempt, message.number))
        return passes(sender, to, message)

    trio.passes = notes
    return seen


def far_behind(trio: Trio, reached: int) -> None:
    """``n3`` gets the snapshot up to a piece, and then nothing."""
    trio.passes = lambda sender, to, message: not (isinstance(message, SnapshotChunk) and message.number > reached)
    trio.cut.clear()
    trio.tick(5)
    trio.passes = lambda sender, to, message: True
