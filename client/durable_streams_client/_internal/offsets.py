"""Arithmetic on this server's offsets, which have the form ``GENERATION_POSITION``. Those of others are opaque."""

from durable_streams_client.types import Offset


def count_bytes_between(start: Offset, end: Offset) -> int:
    """Return the size of the data that was appended between two offsets of a stream."""
    return _parse(end)[1] - _parse(start)[1]


def advance(offset: Offset, size_bytes: int) -> Offset:
    """Return the offset that follows some data, provided that the generation stays the same."""
    generation, position = _parse(offset)
    return f"{generation}_{position + size_bytes:016d}"


def is_same_generation(first: Offset, second: Offset) -> bool:
    """Return whether two offsets have the same generation, and so all those between them."""
    return _parse(first)[0] == _parse(second)[0]


def _parse(offset: Offset) -> tuple[str, int]:
    generation, _, position = offset.partition("_")
    return generation, int(position or 0)  # START has no position.
