"""Builders for stored records, which hold either one append or several merged appends."""

from collections.abc import Iterable
from itertools import accumulate
from random import Random

from durable_streams_cluster.streams.view import Record


def alone(*bodies: bytes, begins: int = 0) -> list[Record]:
    """Return one record per body, starting at position ``begins``."""
    ends = accumulate(map(len, bodies), initial=begins)
    next(ends)
    return [Record(end, body) for end, body in zip(ends, bodies, strict=True)]


def together(*bodies: bytes, begins: int = 0) -> Record:
    """Return one record that holds all bodies, starting at position ``begins``."""
    *cuts, size = accumulate(map(len, bodies))
    return Record(begins + size, b"".join(bodies) if cuts else bodies[0], tuple(cuts))


def somehow(random: Random, bodies: Iterable[bytes], begins: int = 0) -> list[Record]:
    """Return records that hold the bodies in randomly sized groups."""
    found: list[Record] = []
    waiting: list[bytes] = []
    for body in bodies:
        waiting.append(body)
        if random.random() < 0.5:
            found.append(together(*waiting, begins=begins))
            begins, waiting = found[-1].end, []
    return [*found, together(*waiting, begins=begins)] if waiting else found
