"""Builders for stored records, which hold either one append or several merged appends."""

from collections.abc import Iterable
from itertools import accumulate
from random import Random

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.streams.records import Record


def separate_records(*bodies: bytes, start: int = 0) -> list[Record]:
    """Return one record per body, starting at position ``start``."""
    ends = accumulate(map(len, bodies), initial=start)
    next(ends)
    return [Record(end, body) for end, body in zip(ends, bodies, strict=True)]


def merged_record(*bodies: bytes, start: int = 0) -> Record:
    """Return one record that holds all bodies, starting at position ``start``."""
    *cuts, size = accumulate(map(len, bodies))
    return Record(start + size, b"".join(bodies) if cuts else bodies[0], tuple(cuts))


def randomly_merged_records(random: Random, bodies: Iterable[bytes], start: int = 0) -> list[Record]:
    """Return records that hold the bodies in randomly sized groups."""
    records: list[Record] = []
    pending: list[bytes] = []
    for body in bodies:
        pending.append(body)
        if random.random() < 0.5:
            records.append(merged_record(*pending, start=start))
            start = records[-1].end
            pending = []
    return [*records, merged_record(*pending, start=start)] if pending else records


def end_positions(page: Page) -> list[int]:
    """Return the end position of each append in a page, in bytes."""
    return [end for record in page.records for end in record.ends]
