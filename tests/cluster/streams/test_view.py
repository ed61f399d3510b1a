"""Records with several appends must slice and truncate like the same appends stored individually."""

from itertools import accumulate

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.streams.records import Record, limit_records, truncate_record
from tests.support.records import merged_record, separate_records

BODIES = st.lists(st.binary(min_size=1, max_size=5), min_size=1, max_size=8)
STARTS = st.integers(0, 20)


@given(BODIES, STARTS)
def test_record_preserves_appends_and_boundaries(bodies: list[bytes], start: int) -> None:
    record = merged_record(*bodies, start=start)
    assert (record.appends, record.start) == (bodies, start)
    ends = set(accumulate(map(len, bodies), initial=start)) - {start}
    assert {at for at in range(start + 50) if record.ends_at(at)} == ends


@given(BODIES, STARTS, st.integers(0, 70), st.integers(0, 70))
def test_between_returns_byte_range_with_boundaries(bodies: list[bytes], start: int, one: int, other: int) -> None:
    record = merged_record(*bodies, start=start)
    low, high = sorted((start + one % len(record.body), start + 1 + other % len(record.body)))
    if low == high:
        return
    result = record.between(low, high)
    assert (result.start, result.end) == (low, high)
    assert result.body == record.body[low - start : high - start]
    boundaries = {at for at in range(low + 1, high) if record.ends_at(at)}
    assert {at for at in range(low + 1, high) if result.ends_at(at)} == boundaries


@given(BODIES, BODIES, st.integers(0, 60))
def test_size_limit_is_independent_of_batching(first: list[bytes], second: list[bytes], max_bytes: int) -> None:
    one = merged_record(*first)
    records = [one, merged_record(*second, start=one.end)]
    result = [body for record in limit_records(records, max_bytes) for body in record.appends]
    bodies = [*first, *second]
    count = max(1, sum(1 for size in accumulate(map(len, bodies)) if size <= max_bytes))
    assert result == bodies[:count]
    assert [body for record in limit_records(separate_records(*bodies), max_bytes) for body in record.appends] == result


def test_uncut_record_is_not_copied() -> None:
    record = Record(9, b"onetwo", (3,))
    assert record.between(3, 9) is record.between(0, 100) is truncate_record(record, 6) is record
    assert list(limit_records([record], 6)) == [record]
