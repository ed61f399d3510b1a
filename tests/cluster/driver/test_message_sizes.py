"""No command or peer message exceeds what the log and the transport can carry."""

import asyncio

import pytest

from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.limits import MAX_APPEND_BYTES, MAX_COMMAND_BYTES, MIB, Limits, PeerLimits
from durable_streams_cluster.replica.read_barrier import MAX_PATHS_PER_REQUEST, ReadBarrier, ReadBarrierQueue
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Compact,
    CompactedRecord,
    Create,
    Fork,
    Producer,
    estimate_size,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_cluster.transport.broadcast import Broadcaster
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits()
CONTENT_TYPE = "t" * LIMITS.max_content_type_bytes
LARGE_NUMBER = 2**53


async def test_rejects_oversized_command_and_keeps_serving() -> None:
    world = await start_node()
    command = Compact("s", 1, 0, (CompactedRecord(1, bytes(MIB)),) * 72)
    with pytest.raises(BadRequest) as raised:
        world.driver.group.propose(command, 1)
    assert raised.value.code == TOO_LARGE
    assert world.driver.admission.pending_writes == 0
    assert isinstance(await world.streams.submit(create("s")), Created)


@pytest.mark.parametrize(
    "command",
    [
        Create("s", CONTENT_TYPE, 1, 1, True, b"", Fork("f" * 1024, None, 1), owner="\U0001f600" * 2000),
        Append(
            "s",
            CONTENT_TYPE,
            b"",
            True,
            bytes(LIMITS.max_stream_seq_bytes),
            Producer("\xff" * LIMITS.max_producer_id_bytes, LARGE_NUMBER, LARGE_NUMBER),
            Offset(LARGE_NUMBER, LARGE_NUMBER),
        ),
    ],
    ids=["create", "append"],
)
def test_size_estimate_covers_largest_fields(command: Command) -> None:
    """Regression: a forwarded batch of creates with long owners exceeded its lane and stopped the follower."""
    assert len(encode_proposals([Proposal(Origin(LARGE_NUMBER, LARGE_NUMBER), command)])) <= estimate_size(command)


def test_largest_append_fits_in_a_command() -> None:
    assert estimate_size(append("s" * LIMITS.max_path_bytes)) + MAX_APPEND_BYTES <= MAX_COMMAND_BYTES


def test_splits_read_index_request_with_many_paths() -> None:
    queue = ReadBarrierQueue[int](1)
    tokens = list(range(2 * MAX_PATHS_PER_REQUEST + 1))
    for token in tokens:
        queue.add(ReadBarrier(token, 0, f"s{token}"))
    requests = dict(queue.start_requests())
    assert list(map(len, requests.values())) == [MAX_PATHS_PER_REQUEST, MAX_PATHS_PER_REQUEST, 1]
    assert [barrier.token for barriers in requests.values() for barrier in barriers] == tokens


async def test_broadcast_batches_fit_raft_lane() -> None:
    sent = list[bytes]()
    broadcaster = Broadcaster(sent.append)
    broadcaster.publish(None, "large", bytes(3 * MIB))
    for _ in range(3_000):
        broadcaster.publish(None, "t" * 1024, b"")
    await asyncio.sleep(1)
    assert 0 < max(map(len, sent)) <= PeerLimits().raft_payload_bytes
