"""Tests that encoded replica messages always fit the payload limits of their lane."""

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB, PeerLimits
from durable_streams_cluster.raft import HeartbeatReply, Message, Room, VoteReply
from durable_streams_cluster.replica.messages import (
    Addressed,
    AskRead,
    Forward,
    PeerMessage,
    ReadAnswer,
    Reason,
    Refused,
)
from durable_streams_cluster.replica.proposals import size_of
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.streams.commands import Append, Command, Compact, Create, Delete, Fork, Kept, Producer
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.send_queue import Kind, Lane, Outbox

N2, LAST = NodeId("n2"), 2**63 - 1


@pytest.mark.parametrize(
    "message",
    [
        HeartbeatReply(Term(LAST), LAST, Room.NONE),
        VoteReply(Term(LAST), Term(LAST), granted=True, pre=True),
    ],
)
def test_a_node_that_was_stopped_answers_all_that_came_meanwhile(message: Message) -> None:
    """Regression: the replies of a resumed node exceeded the heartbeat payload limit and crashed it."""
    outbox = Outbox(Lane.RAFT, PeerLimits())
    told = 0
    for to, kind, payload in codec.pack([Addressed(N2, message)] * 5_000):
        assert (to, kind) == (N2, Kind.HEARTBEAT)
        assert outbox.put(payload, kind)
        told += len(codec.unpack(payload).messages)
    assert told == 5_000


PATH = "\u20ac" * 341
"""A path of the maximum length."""
LONGEST = Append(
    PATH, "t" * 256, b"x", True, bytes(256), Producer("\u00ff" * 256, LAST, LAST), Offset(10**16 - 1, 10**16 - 1)
)
FORK = Fork(PATH, Offset(10**16 - 1, 10**16 - 1), LAST)
MANY = 20_000
"""The maximum number of pending writes on one node."""


def forwards(command: Command) -> list[PeerMessage]:
    """Batch copies of ``command`` as a follower does when it forwards them."""
    proposal = Proposal(Origin(LAST, LAST), command)
    each = MAX_ENTRY_BYTES // size_of(command)
    return [Forward((proposal,) * each, Term(1), 1, 0)] * (MANY // each)


@pytest.mark.parametrize(
    "messages",
    [
        forwards(LONGEST),
        forwards(Create(PATH, "t" * 256, LAST, LAST, True, b"", FORK, LAST, LAST)),
        forwards(Delete(PATH)),
        [AskRead(LAST, (PATH,) * MANY, (PATH,) * MANY)],
        [AskRead(LAST, (PATH,) * 100)] * 500,
        [Refused(Reason.OVERLOADED, (LAST,) * 100, LAST, LAST, LAST)] * MANY,
        [ReadAnswer(LAST, Index(LAST))] * MANY,
    ],
    ids=["appends", "creates", "deletes", "one large read", "reads", "rejections", "read responses"],
)
def test_whatever_clients_ask_for_fits_its_stream(messages: list[PeerMessage]) -> None:
    """Regression: creating thousands of streams with long names at once crashed a follower."""
    boxes = {lane: Outbox(lane, PeerLimits()) for lane in Lane}
    count = 0
    for _, kind, payload in codec.pack(Addressed(N2, message) for message in messages):
        boxes[kind.lane].check(payload, kind)
        count += len(codec.unpack(payload).messages)
    assert count == len(messages)


@pytest.mark.parametrize("size", [10, 2 * MIB])
def test_a_part_of_a_compacted_stream_fits_its_stream(size: int) -> None:
    """Regression: the size estimate omitted retained data, so a former leader crashed forwarding a large part."""
    command = Compact(PATH, LAST, LAST, tuple(Kept(LAST, bytes(size)) for _ in range(100_000 // size or 1)))
    assert size_of(command) >= len(encode_proposals([Proposal(Origin(LAST, LAST), command)]))
    ((_, kind, payload),) = codec.pack([Addressed(N2, Forward((Proposal(Origin(1, 1), command),), Term(1), 1, 0))])
    assert Outbox(kind.lane, PeerLimits()).put(payload, kind)


def test_the_newest_is_last() -> None:
    messages = [Addressed(N2, HeartbeatReply(Term(1), number)) for number in range(500)]
    payloads = [payload for _, _, payload in codec.pack(messages)]
    found = [each for payload in payloads for each in codec.unpack(payload).messages]
    assert [each.round for each in found if isinstance(each, HeartbeatReply)] == list(range(500))
