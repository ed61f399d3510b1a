"""Tests for per-principal rate limits."""

import pytest

from durable_streams_cluster.auth.rate_limit import Bounds, Usage
from durable_streams_cluster.common.errors import Overloaded


def test_requests_come_at_their_rate() -> None:
    usage = Usage(Bounds(requests_per_second=2), 0)
    for now_ms in (0, 0, 500, 1000):
        usage.spend(now_ms, requests=1)
    with pytest.raises(Overloaded, match="rate limit exceeded: 2 requests per second") as refused:
        usage.spend(1000, requests=1)
    assert refused.value.retry_after_s == 1
    usage.spend(1500, requests=1)


def test_who_used_nothing_for_long_has_a_second_of_it() -> None:
    usage = Usage(Bounds(requests_per_second=3), 0)
    for _ in range(3):
        usage.spend(3_600_000, requests=1)
    with pytest.raises(Overloaded):
        usage.spend(3_600_000, requests=1)


def test_a_large_append_is_taken_and_owed() -> None:
    usage = Usage(Bounds(append_bytes_per_second=100), 0)
    usage.spend(0, requests=1, appended=1000)
    with pytest.raises(Overloaded, match="append bytes per second") as refused:
        usage.spend(0, appended=1)
    assert refused.value.retry_after_s == 9
    usage.spend(0, requests=1)
    usage.spend(9_001, appended=1)


def test_a_rate_below_one_a_second() -> None:
    usage = Usage(Bounds(requests_per_second=0.5), 0)
    usage.spend(0, requests=1)
    with pytest.raises(Overloaded):
        usage.spend(900, requests=1)
    usage.spend(2_001, requests=1)


def test_live_reads_at_a_time() -> None:
    usage = Usage(Bounds(live_reads=1), 0)
    usage.begin_live_read()
    with pytest.raises(Overloaded, match="concurrent live reads: the limit is 1"):
        usage.begin_live_read()
    usage.end_live_read()
    usage.begin_live_read()


def test_what_is_not_bounded() -> None:
    usage = Usage(Bounds(live_reads=1), 0)
    usage.spend(0, requests=1000, appended=2**40)
    assert not Bounds(streams=1).of_traffic
