"""Idempotent producers: the epoch and sequence rules of PROTOCOL 5.2.1.

Field order is the stored format: add fields only at the end and with a default.
"""

from enum import IntEnum

import msgspec

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.limits import PRODUCER_WINDOW
from durable_streams_cluster.streams.commands import Producer
from durable_streams_cluster.streams.outcomes import ProducerBadStart, ProducerFenced, ProducerGap

STATE_OVERHEAD_BYTES = 64
"""Nominal size of a stored producer state, excluding the producer ID."""


class LeaseEnd(IntEnum):
    """The way in which a producer lease ended. Its epoch cannot acquire another one."""

    RELEASED = 1
    EXPIRED = 2


class ProducerState(EncodedStruct, frozen=True, array_like=True, gc=False):
    """A stream's record of one producer: its epoch, its last sequence number and its recent batches."""

    epoch: int
    seq: int
    """-1 if the epoch has acquired a lease but has no batch yet."""
    end: int
    """End position in bytes of the batch ``seq``."""
    distances: bytes = b""
    """The distances in bytes between the ends of up to 64 recent batches of this epoch, oldest first.

    Each is a decimal number followed by a space. Every append copies, hashes and stores this field, and only a retry
    parses it. A tuple of positions made an append about a fifth more expensive.
    """
    lease_end: LeaseEnd | None = None


class Accepted(msgspec.Struct, frozen=True):
    """The batch is new."""


class Duplicate(msgspec.Struct, frozen=True):
    """The batch is already stored. ``end`` is its end position in bytes, or None if it is too old to be tracked."""

    end: int | None


ACCEPTED = Accepted()


def state_size(producer_id: str) -> int:
    """Return the bytes that a producer's state counts against the owner's quota until the stream is deleted."""
    return STATE_OVERHEAD_BYTES + len(producer_id.encode())


def check_batch(
    state: ProducerState | None, producer: Producer
) -> Accepted | Duplicate | ProducerFenced | ProducerBadStart | ProducerGap:
    """Check a batch's epoch and sequence number. An unknown producer must start at sequence 0, in any epoch."""
    if state is None:
        return ACCEPTED if producer.seq == 0 else ProducerGap(expected=0, received=producer.seq)
    if producer.epoch < state.epoch:
        return ProducerFenced(epoch=state.epoch)
    if producer.epoch > state.epoch:
        return ACCEPTED if producer.seq == 0 else ProducerBadStart(epoch=producer.epoch, seq=producer.seq)
    if producer.seq <= state.seq:
        age = state.seq - producer.seq
        newest_first = state.distances.split()[::-1]
        return Duplicate(end=state.end - sum(map(int, newest_first[:age])) if age <= len(newest_first) else None)
    if producer.seq == state.seq + 1:
        return ACCEPTED
    return ProducerGap(expected=state.seq + 1, received=producer.seq)


def advance_state(state: ProducerState | None, producer: Producer, end: int) -> ProducerState:
    """Return the producer's state after an accepted batch that ends at byte position ``end``."""
    if state is None or producer.epoch > state.epoch or state.seq < 0:
        return ProducerState(producer.epoch, producer.seq, end)
    # Sequence numbers count the batches of an epoch from 0, so they tell when the window is full.
    kept = state.distances if producer.seq < PRODUCER_WINDOW else state.distances.partition(b" ")[2]
    return ProducerState(state.epoch, producer.seq, end, b"%b%d " % (kept, end - state.end), state.lease_end)
