"""The positions of the records that replace a compacted prefix."""

import pytest

from durable_streams_cluster.service.prefix_rewriter import pack_into_last_append
from tests.support.virtual_time_node import simulate


def pack(bodies: list[bytes], start: int, end: int) -> list[tuple[int, bytes]]:
    records: list[tuple[int, bytes]] = []

    async def main() -> None:
        records.extend([(record.end, record.body) async for record in pack_into_last_append(bodies, start, end, b",")])

    simulate(main)
    return records


def test_reader_that_resumes_before_the_last_append_receives_all_records() -> None:
    assert pack([b"a", b"b", b"c"], 90, 100) == [(98, b"a"), (99, b"b"), (100, b"c")]


@pytest.mark.parametrize(("start", "expected"), [(98, [(99, b"a"), (100, b"b,c")]), (99, [(100, b"a,b,c")])])
def test_joins_bodies_if_the_last_append_has_too_few_positions(start: int, expected: list[tuple[int, bytes]]) -> None:
    assert pack([b"a", b"b", b"c"], start, 100) == expected
