"""The log entries and messages that a leader produces for its proposals."""

import pytest

from durable_streams_cluster.raft.messages import AppendEntries
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import PeerMessage
from durable_streams_cluster.streams.commands import Expire
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.three_replicas import ReplicaCluster


def test_commit_index_is_piggybacked_under_load() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    sent: list[AppendEntries] = []

    def record(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, AppendEntries):
            sent.append(message)
        return True

    cluster.message_filter = record
    leader = cluster.leader
    for number in range(30):
        leader.propose(append("s", b"%02d" % number), number)
        cluster.run_round()
    assert len(leader.outcomes) >= 20
    assert len(sent) >= 20
    assert all(message.entries for message in sent), "no message should carry only the commit index"
    cluster.settle()
    assert {node.content("s") for node in cluster.nodes.values()} == {
        b"".join(b"%02d" % number for number in range(30))
    }


def test_logs_one_expiry_per_stream_before_its_appends() -> None:
    node = Node().boot()
    node.policy.prepare = lambda command, _cluster_ms: (Expire(getattr(command, "path", ""), 1, 0), command)
    for number, path in enumerate("aabab"):
        node.propose(append(path, b"x"), number)
    node.settle()
    _, commands, _ = node.entries()[-1]
    labels = [
        f"expire {logged.path}" if isinstance(logged, Expire) else getattr(logged, "path", "") for logged in commands
    ]
    assert labels == ["expire a", "a", "a", "expire b", "b", "a", "b"]


@pytest.mark.parametrize(("write_count", "sends_first"), [(1, False), (128, True)])
def test_only_busy_leader_sends_commit_index_before_it_applies(
    monkeypatch: pytest.MonkeyPatch, write_count: int, sends_first: bool
) -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    leader = cluster.leader
    steps: list[Effects] = []
    execute = leader.execute

    def record(effects: Effects) -> None:
        steps.append(effects)
        execute(effects)

    monkeypatch.setattr(leader, "execute", record)
    for number in range(write_count):
        leader.propose(append("s", b"x"), number)
    cluster.settle()
    index = leader.replica.core.log.last
    announcing = next(
        number
        for number, effects in enumerate(steps)
        if any(isinstance(sent.message, AppendEntries) and sent.message.commit == index for sent in effects.outbox)
    )
    assert steps[announcing].has_more == sends_first
    assert len(steps[announcing + sends_first].completions) == write_count
    assert {node.content("s") for node in cluster.nodes.values()} == {b"x" * write_count}
