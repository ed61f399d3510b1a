"""Stream offsets (PROTOCOL 8).

An offset has the form ``%016d_%016d``: the generation in which it was issued, and a byte position in the stream. The
offsets of one stream therefore sort lexicographically in stream order, and those of a recreated stream sort after those
of its predecessor. Clients store offsets, so the format must never change.
"""

import re

from durable_streams_cluster.common.formats import EncodedStruct

MAX_OFFSET_PART = 10**16 - 1
FORMAT_HINT = "an offset is two groups of 16 digits joined by '_', as returned in an earlier response"
_PATTERN = re.compile(r"([0-9]{16})_([0-9]{16})")


class Offset(EncodedStruct, frozen=True, array_like=True, gc=False):
    """A position in bytes from the start of the stream, and the generation that it belongs to."""

    generation: int
    position: int

    def __bytes__(self) -> bytes:
        return b"%016d_%016d" % (self.generation, self.position)

    def __str__(self) -> str:
        return self.__bytes__().decode()


START = Offset(0, 0)
"""The start of every stream, regardless of its generations: ``0000000000000000_0000000000000000``."""


def parse(text: str) -> Offset:
    """Parse the text form of an offset.

    Raises:
        ValueError: The text is not two groups of 16 digits joined by ``_``. Sentinels are not accepted.
    """
    match = _PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(FORMAT_HINT)
    return Offset(int(match[1]), int(match[2]))
