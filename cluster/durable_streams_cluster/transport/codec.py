"""Encoding and decoding of replica messages. This module performs no I/O.

A payload is a msgpack array of the format version and the messages. An unknown field or message makes the whole
payload undecodable, so a node must not send one before the shard has reached its feature level. Only a forwarded write
is rejected individually.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from durable_streams_cluster.common.errors import CorruptData, UnknownFormat
from durable_streams_cluster.common.formats import EncodedStruct, encode_msgpack, is_from_newer_build
from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.raft import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
    data_bytes,
    entry_crc,
)
from durable_streams_cluster.replica.messages import (
    Envelope,
    ForwardedBatch,
    ForwardRejection,
    PeerMessage,
    ReadIndexRequest,
    SnapshotChunk,
    UnknownProposal,
)
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.storage.snapshot import pairs_crc
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.commands import estimate_size as command_size
from durable_streams_cluster.transport.send_queue import Lane

FORMAT = 1
MAX_BATCH_BYTES = MIB
"""Approximate size limit for batching messages to one peer. A larger message gets its own payload."""
BULK_THRESHOLD_BYTES = MIB + 512 * KIB
"""A message above this size (a single large append) uses the bulk lane, so that it does not delay others."""
_FIXED_LANES: Mapping[type[PeerMessage], Lane] = {
    Heartbeat: Lane.HEARTBEAT,
    HeartbeatReply: Lane.HEARTBEAT,
    RequestVote: Lane.HEARTBEAT,
    VoteReply: Lane.HEARTBEAT,
    TimeoutNow: Lane.HEARTBEAT,
    SnapshotChunk: Lane.BULK,
}


class Packet(EncodedStruct, frozen=True, array_like=True):
    """The decoded content of a payload."""

    format: int
    messages: list[PeerMessage]


class _RawBatch(EncodedStruct, frozen=True, array_like=True, tag=ForwardedBatch.__struct_config__.tag):
    """A ``ForwardedBatch`` whose commands are still encoded."""

    proposals: tuple[tuple[Origin, msgspec.Raw], ...]
    term: Term
    attempt: int
    number: int


_decoder = msgspec.msgpack.Decoder(Packet)
_message_decoder = msgspec.msgpack.Decoder(PeerMessage)
_command_decoder = msgspec.msgpack.Decoder(Command)


def pack(outbox: Iterable[Envelope]) -> Iterator[tuple[NodeId, Lane, bytes]]:
    """Batch messages into payloads, and yield the recipient, the lane and the bytes of each payload.

    Messages to the same peer on the same lane keep their order.
    """
    encoded_messages: list[PeerMessage] = []
    payload = b""
    for (to, lane), messages in _batch(outbox):
        # The leader usually sends the same entries to every follower. Share the payload, which may be many megabytes.
        if messages != encoded_messages:
            encoded_messages = messages
            payload = encode_msgpack(Packet(FORMAT, messages))
        yield to, lane, payload


def _batch(outbox: Iterable[Envelope]) -> Iterator[tuple[tuple[NodeId, Lane], list[PeerMessage]]]:
    batches: dict[tuple[NodeId, Lane], tuple[list[PeerMessage], int]] = {}
    for envelope in outbox:
        message = envelope.message
        size = estimate_size(message)
        key = (envelope.to, classify(message, size))
        messages, total_bytes = batches.get(key, ([], 0))
        if messages and total_bytes + size > MAX_BATCH_BYTES:
            yield key, messages
            messages = []
            total_bytes = 0
        messages.append(message)
        batches[key] = messages, total_bytes + size
    for key, (messages, _) in batches.items():
        yield key, messages


def unpack(payload: bytes) -> Packet:
    """Decode a payload and verify the checksums of its log entries and snapshot chunks.

    Raises:
        CorruptData: The payload is malformed, has an unsupported format, or was corrupted in transit.
        UnknownFormat: A message other than a forwarded write has the format of a newer build.
    """
    try:
        try:
            packet = _decoder.decode(payload)
        except msgspec.ValidationError:
            packet = _decode_individually(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if is_from_newer_build(error):
            raise UnknownFormat.describe("a peer message", error) from error
        raise CorruptData(f"cannot decode peer message: {error}") from error
    if packet.format != FORMAT:
        raise CorruptData(f"peer message has unsupported format {packet.format}; expected {FORMAT}")
    for message in packet.messages:
        if isinstance(message, AppendEntries):
            for entry in message.entries:
                if entry_crc(entry) != entry.crc:
                    raise CorruptData(f"log entry {entry.index} from a peer does not match its checksum")
        if isinstance(message, SnapshotChunk) and pairs_crc(message.pairs) != message.crc:
            raise CorruptData(f"snapshot chunk {message.number} from a peer does not match its checksum")
    return packet


def _decode_individually(payload: bytes) -> Packet:
    """Decode a payload, and replace each forwarded write that has an unknown format with a placeholder."""
    packet_format, encoded_messages = msgspec.msgpack.decode(payload, type=tuple[int, list[msgspec.Raw]])
    messages: list[PeerMessage] = []
    for encoded in encoded_messages:
        try:
            messages.append(_message_decoder.decode(encoded))
        except msgspec.ValidationError as error:
            try:
                batch = msgspec.msgpack.decode(encoded, type=_RawBatch)
            except msgspec.ValidationError:
                raise error from None
            proposals = tuple(_decode_proposal(origin, command) for origin, command in batch.proposals)
            messages.append(ForwardedBatch(proposals, batch.term, batch.attempt, batch.number))
    return Packet(packet_format, messages)


def _decode_proposal(origin: Origin, command: msgspec.Raw) -> Proposal:
    try:
        return Proposal(origin, _command_decoder.decode(command))
    except msgspec.ValidationError as error:
        if is_from_newer_build(error):
            return UnknownProposal(origin)
        raise


def classify(message: PeerMessage, size: int) -> Lane:
    """Return the lane for a message of about ``size`` bytes. Delayed heartbeats and votes cause elections."""
    lane = _FIXED_LANES.get(type(message))
    return lane or (Lane.BULK if size > BULK_THRESHOLD_BYTES else Lane.RAFT)


def estimate_size(message: PeerMessage) -> int:
    """Return an upper bound on the encoded size of a message, in bytes.

    It must never be too low, because a payload that exceeds the limit of its lane is a fatal error for this node.
    """
    match message:
        case AppendEntries():
            return 100 + data_bytes(message.entries) + 100 * len(message.entries)
        case ForwardedBatch():
            return 100 + sum(command_size(proposal.command) for proposal in message.proposals)
        case SnapshotChunk():
            return 100 + sum(len(key) + len(value) + 20 for key, value in message.pairs)
        case ReadIndexRequest():
            return 100 + sum(4 * len(path) + 5 for path in (*message.renew_paths, *message.check_paths))
        case ForwardRejection():
            return 100 + 9 * len(message.sequences)
        case _:
            return 200
