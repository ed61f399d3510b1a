"""A node votes once per term, even across a power loss, because the vote is durable before it is sent."""

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.raft import ZERO_ENTRY_ID, RequestVote, VoteReply
from tests.cluster.replica.harness import Node
from tests.cluster.replica.three_replicas import NAMES

TERM = Term(4)


def start_voter(node: Node | None = None) -> Node:
    """Return a new ``n2``, or restart ``node`` from its synced batches."""
    return Node(node.batches[: node.synced] if node is not None else None, name="n2", voters=NAMES)


def request_vote(node: Node, candidate: str) -> list[tuple[str, bool]]:
    """Deliver a vote request, run a step, and return the recipient and result of each vote sent."""
    node.replica.deliver(NodeId(candidate), [RequestVote(TERM, ZERO_ENTRY_ID)])
    return sent_votes(node)


def sent_votes(node: Node) -> list[tuple[str, bool]]:
    votes = [(envelope.to, envelope.message) for envelope in node.step().outbox]
    return [(to, message.granted) for to, message in votes if isinstance(message, VoteReply) and not message.pre_vote]


def test_sent_vote_survives_power_loss() -> None:
    node = start_voter()
    votes = request_vote(node, "n1")
    while node.unsynced and not votes:
        node.sync()
        votes = sent_votes(node)
    assert votes == [("n1", True)]
    assert request_vote(start_voter(node), "n3") == [("n3", False)]


def test_vote_is_not_sent_before_sync() -> None:
    node = start_voter()
    assert request_vote(node, "n1") == []
    restarted = start_voter(node)
    assert request_vote(restarted, "n3") == []
    restarted.sync()
    assert sent_votes(restarted) == [("n3", True)]
