"""The mapping from stream paths to slots, and from slots to shards.

The server and the SDK must agree on it, and slots are part of the stored keys, so ``slot_of`` must never change.
"""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2b
from itertools import pairwise
from typing import NamedTuple

SLOTS = 16384
"""Number of slots that paths hash to."""

DIRECTORY_SLOT = SLOTS
"""An extra slot for the streams of the deployment as a whole. It always belongs to shard 0."""

MAX_SHARDS = 256

SHARD_PORT_STRIDE = 200
"""The distance between the ports of consecutive shards. It clears the ports of ``cluster up`` and of a gateway."""

DIRECTORY_STREAM = "__ds/directory"
SIGNING_KEY_STREAM = "__ds/signing-keys"
REVOCATION_STREAM = "__ds/revocations"


def routing_key(path: str) -> str:
    """Return the part of ``path`` before its first segment that is exactly ``-``, or else the whole path.

    Streams with the same routing key, such as ``chats/42`` and ``chats/42/-/draft``, are always on the same shard.
    """
    index = f"/{path}/".find("/-/")
    return path if index < 0 else path[: max(0, index - 1)]


def slot_of(path: str) -> int:
    """Return the slot of ``path``: BLAKE2b of its routing key (8-byte digest, big-endian) modulo ``SLOTS``."""
    key = routing_key(path)
    if key in (DIRECTORY_STREAM, SIGNING_KEY_STREAM, REVOCATION_STREAM):
        return DIRECTORY_SLOT
    return int.from_bytes(blake2b(key.encode(), digest_size=8).digest(), "big") % SLOTS


class SlotRange(NamedTuple):
    """The slots from ``start`` up to but excluding ``end``, and the shard that owns them."""

    start: int
    end: int
    shard: int


@dataclass(init=False, unsafe_hash=True)
class SlotMap:
    """An immutable assignment of all slots to shards.

    Args:
        ranges: Consecutive ranges that cover the slots from 0 to ``SLOTS``. ``DIRECTORY_SLOT`` is not listed.

    Raises:
        ValueError: The ranges have a gap or an overlap, or a shard number is out of range.
    """

    _ranges: tuple[SlotRange, ...]

    def __init__(self, ranges: Iterable[SlotRange]) -> None:
        self._ranges = tuple(ranges)
        self._starts = [slots.start for slots in self._ranges]
        edges = [0, *(slots.end for slots in self._ranges)]
        if edges != [*self._starts, SLOTS] or any(start >= end for start, end in pairwise(edges)):
            raise ValueError(f"slot ranges must cover the slots 0 to {SLOTS - 1} in order, each exactly once")
        if not all(0 <= slots.shard < MAX_SHARDS for slots in self._ranges):
            raise ValueError(f"shard numbers must be between 0 and {MAX_SHARDS - 1}")
        self._shard_count = 1 + max(slots.shard for slots in self._ranges)

    @classmethod
    def even(cls, shard_count: int) -> SlotMap:
        """Return the map of a new deployment, in which each shard owns one range of about the same size."""
        if not 1 <= shard_count <= MAX_SHARDS:
            raise ValueError(f"the shard count must be between 1 and {MAX_SHARDS}, got {shard_count}")
        return cls(
            SlotRange(shard * SLOTS // shard_count, (shard + 1) * SLOTS // shard_count, shard)
            for shard in range(shard_count)
        )

    @property
    def ranges(self) -> tuple[SlotRange, ...]:
        """All ranges, in slot order."""
        return self._ranges

    @property
    def shard_count(self) -> int:
        """The number of shards. They are numbered from 0."""
        return self._shard_count

    def ranges_of(self, shard: int) -> tuple[SlotRange, ...]:
        """Return the ranges that ``shard`` owns, in slot order."""
        return tuple(slots for slots in self._ranges if slots.shard == shard)

    def shard_of_slot(self, slot: int) -> int:
        """Return the shard that owns ``slot``."""
        return 0 if slot == DIRECTORY_SLOT else self._ranges[bisect_right(self._starts, slot) - 1].shard

    def shard_of(self, path: str) -> int:
        """Return the shard that stores the stream at ``path``."""
        return 0 if self._shard_count == 1 else self.shard_of_slot(slot_of(path))
