"""What replicas tell each other, to bytes and back. Pure.

A payload is a msgpack array: format, messages. Fields are only ever added at the end of a message, with a
default, and a message of an unknown kind makes the whole payload unreadable: nothing is sent that others do not know.
"""

from collections.abc import Iterable, Iterator

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB, MIB, PeerLimits
from durable_streams_cluster.raft import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
    entry_crc,
)
from durable_streams_cluster.replica.messages import Addressed, AskRead, Forward, PeerMessage, Refused, SnapshotChunk
from durable_streams_cluster.replica.proposals import size_of as command_size
from durable_streams_cluster.storage.snapshot import pairs_crc
from durable_streams_cluster.transport.send_queue import Kind

FORMAT = 1
PAYLOAD_BYTES = MIB
"""Messages to one peer share a payload up to about this size; a larger message travels alone."""
URGENT_BYTES = PeerLimits().heartbeat_bytes
"""Heartbeats, and what else is as urgent, up to this size."""
LARGE_BYTES = MIB + 512 * KIB
"""A larger message, which is one large append, does not stand before others."""


class Packet(msgspec.Struct, frozen=True, array_like=True):
    """What a payload holds."""

    format: int
    messages: list[PeerMessage]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Packet)


def pack(outbox: Iterable[Addressed]) -> Iterator[tuple[NodeId, Kind, bytes]]:
    """Payloads for what is to be sent; to one peer in this order, but what is urgent or very large apart."""
    waiting: dict[tuple[NodeId, Kind], tuple[list[PeerMessage], int]] = {}
    for to, message in ((each.to, each.message) for each in outbox):
        size = size_of(message)
        kind = kind_of(message, size)
        key = (to, kind)
        messages, total = waiting.get(key, ([], 0))
        # A node that was stopped for a while answers all the heartbeats of that time at once.
        if messages and total + size > (URGENT_BYTES if kind is Kind.HEARTBEAT else PAYLOAD_BYTES):
            yield _payload(key, messages)
            messages, total = [], 0
        messages.append(message)
        waiting[key] = messages, total + size
    for key, (messages, _) in waiting.items():
        yield _payload(key, messages)


def _payload(key: tuple[NodeId, Kind], messages: list[PeerMessage]) -> tuple[NodeId, Kind, bytes]:
    to, kind = key
    return to, kind, _encoder.encode(Packet(FORMAT, messages))


def unpack(payload: bytes) -> Packet:
    """The messages of a payload, every entry of the log checked against its checksum.

    Raises:
        CorruptData: it is none that this build knows, or an entry was changed on its way.
    """
    try:
        packet = _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptData(f"a message of another node cannot be read: {error}") from error
    if packet.format != FORMAT:
        raise CorruptData(f"a message of another node has format {packet.format}, this build knows {FORMAT}")
    for message in packet.messages:
        if isinstance(message, AppendEntries):
            for entry in message.entries:
                if entry_crc(entry) != entry.crc:
                    raise CorruptData(f"log entry {entry.index} of another node does not match its checksum")
        if isinstance(message, SnapshotChunk) and pairs_crc(message.pairs) != message.crc:
            raise CorruptData(f"part {message.number} of a snapshot of another node does not match its checksum")
    return packet


def kind_of(message: PeerMessage, size: int) -> Kind:
    """How a message of about ``size`` bytes travels: late heartbeats and votes cost a leader."""
    match message:
        case Heartbeat() | HeartbeatReply() | RequestVote() | VoteReply() | TimeoutNow():
            return Kind.HEARTBEAT
        case SnapshotChunk():
            return Kind.BULK
        case _:
            return Kind.BULK if size > LARGE_BYTES else Kind.RAFT


def size_of(message: PeerMessage) -> int:
    """Bytes of a message, at most: what is larger than its stream takes would end this node."""
    match message:
        case AppendEntries():
            return 100 + sum(len(entry.data) + 100 for entry in message.entries)
        case Forward():
            return 100 + sum(command_size(each.command) for each in message.proposals)
        case SnapshotChunk():
            return 100 + sum(len(key) + len(value) + 20 for key, value in message.pairs)
        case AskRead():
            return 100 + sum(4 * len(path) + 5 for path in (*message.renewed, *message.seen))
        case Refused():
            return 100 + 9 * len(message.sequences)
        case _:
            return 200
