"""Tests that encoded replica messages always fit the payload limits of their lane."""

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB, PeerLimits
from durable_streams_cluster.raft import DiskPressure, HeartbeatReply, Message, VoteReply
from durable_streams_cluster.replica.messages import (
    Envelope,
    ForwardedBatch,
    ForwardRejection,
    PeerMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    RejectReason,
)
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Compact,
    CompactedRecord,
    Create,
    Delete,
    Fork,
    Producer,
    estimate_size,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.send_queue import Lane, SendQueue

N2 = NodeId("n2")
MAX_INT = 2**63 - 1


@pytest.mark.parametrize(
    "message",
    [
        HeartbeatReply(Term(MAX_INT), MAX_INT, DiskPressure.FULL),
        VoteReply(Term(MAX_INT), Term(MAX_INT), granted=True, pre_vote=True),
    ],
)
def test_splits_backlog_of_urgent_messages(message: Message) -> None:
    """Regression: the replies of a resumed node exceeded the heartbeat payload limit and crashed it."""
    queue = SendQueue(Lane.HEARTBEAT, PeerLimits())
    count = 0
    for to, lane, payload in codec.pack([Envelope(N2, message)] * 5_000):
        assert (to, lane) == (N2, Lane.HEARTBEAT)
        assert queue.put(payload)
        count += len(codec.unpack(payload).messages)
    assert count == 5_000


PATH = "\u20ac" * 341
"""A path of the maximum length."""
LARGEST_APPEND = Append(
    PATH, "t" * 256, b"x", True, bytes(256), Producer("\u00ff" * 256, MAX_INT, MAX_INT), Offset(10**16 - 1, 10**16 - 1)
)
FORK = Fork(PATH, Offset(10**16 - 1, 10**16 - 1), MAX_INT)
MAX_PENDING = 20_000
"""The maximum number of pending writes on one node."""


def forward_batches(command: Command) -> list[PeerMessage]:
    """Batch copies of ``command`` as a follower does when it forwards them."""
    proposal = Proposal(Origin(MAX_INT, MAX_INT), command)
    per_batch = MAX_ENTRY_BYTES // estimate_size(command)
    return [ForwardedBatch((proposal,) * per_batch, Term(1), 1, 0)] * (MAX_PENDING // per_batch)


@pytest.mark.parametrize(
    "messages",
    [
        forward_batches(LARGEST_APPEND),
        forward_batches(Create(PATH, "t" * 256, MAX_INT, MAX_INT, True, b"", FORK, MAX_INT, MAX_INT)),
        forward_batches(Delete(PATH)),
        [ReadIndexRequest(MAX_INT, (PATH,) * MAX_PENDING, (PATH,) * MAX_PENDING)],
        [ReadIndexRequest(MAX_INT, (PATH,) * 100)] * 500,
        [ForwardRejection(RejectReason.OVERLOADED, (MAX_INT,) * 100, MAX_INT, MAX_INT, MAX_INT)] * MAX_PENDING,
        [ReadIndexResponse(MAX_INT, Index(MAX_INT))] * MAX_PENDING,
    ],
    ids=["appends", "creates", "deletes", "one large read", "reads", "rejections", "read responses"],
)
def test_largest_client_requests_fit_their_lane(messages: list[PeerMessage]) -> None:
    """Regression: creating thousands of streams with long names at once crashed a follower."""
    queues = {lane: SendQueue(lane, PeerLimits()) for lane in Lane}
    count = 0
    for _, lane, payload in codec.pack(Envelope(N2, message) for message in messages):
        queues[lane].check_size(payload)
        count += len(codec.unpack(payload).messages)
    assert count == len(messages)


@pytest.mark.parametrize("size", [10, 2 * MIB])
def test_compact_command_fits_its_lane(size: int) -> None:
    """Regression: the size estimate omitted retained data, so a former leader crashed forwarding a large part."""
    command = Compact(
        PATH, MAX_INT, MAX_INT, tuple(CompactedRecord(MAX_INT, bytes(size)) for _ in range(100_000 // size or 1))
    )
    assert estimate_size(command) >= len(encode_proposals([Proposal(Origin(MAX_INT, MAX_INT), command)]))
    ((_, lane, payload),) = codec.pack(
        [Envelope(N2, ForwardedBatch((Proposal(Origin(1, 1), command),), Term(1), 1, 0))]
    )
    assert SendQueue(lane, PeerLimits()).put(payload)


def test_preserves_message_order_across_payloads() -> None:
    messages = [Envelope(N2, HeartbeatReply(Term(1), number)) for number in range(500)]
    payloads = [payload for _, _, payload in codec.pack(messages)]
    decoded = [message for payload in payloads for message in codec.unpack(payload).messages]
    assert [message.round for message in decoded if isinstance(message, HeartbeatReply)] == list(range(500))


def test_peers_share_payload_only_for_equal_messages() -> None:
    replies = [VoteReply(Term(term), Term(1), granted=True, pre_vote=False) for term in (1, 1, 2)]
    outbox = [Envelope(NodeId(f"n{number}"), reply) for number, reply in enumerate(replies)]
    payloads = [payload for _, _, payload in codec.pack(outbox)]
    assert payloads[0] is payloads[1]
    assert [codec.unpack(payload).messages for payload in payloads] == [[reply] for reply in replies]
