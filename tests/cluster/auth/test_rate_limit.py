"""Tests for per-principal rate limits."""

import pytest

from durable_streams_cluster.auth.rate_limit import PrincipalLimits, RateLimiter
from durable_streams_cluster.common.errors import Overloaded


def test_enforces_request_rate() -> None:
    limiter = RateLimiter(PrincipalLimits(requests_per_second=2), 0)
    for now_ms in (0, 0, 500, 1000):
        limiter.charge(now_ms, requests=1)
    with pytest.raises(Overloaded, match="rate limit exceeded: 2 requests per second") as raised:
        limiter.charge(1000, requests=1)
    assert raised.value.retry_after_s == 1
    limiter.charge(1500, requests=1)


def test_burst_is_capped_at_one_second() -> None:
    limiter = RateLimiter(PrincipalLimits(requests_per_second=3), 0)
    for _ in range(3):
        limiter.charge(3_600_000, requests=1)
    with pytest.raises(Overloaded):
        limiter.charge(3_600_000, requests=1)


def test_large_append_is_accepted_and_delays_later_appends() -> None:
    limiter = RateLimiter(PrincipalLimits(append_bytes_per_second=100), 0)
    limiter.charge(0, requests=1, append_bytes=1000)
    with pytest.raises(Overloaded, match="append bytes per second") as raised:
        limiter.charge(0, append_bytes=1)
    assert raised.value.retry_after_s == 9
    limiter.charge(0, requests=1)
    limiter.charge(9_001, append_bytes=1)


def test_supports_rate_below_one_per_second() -> None:
    limiter = RateLimiter(PrincipalLimits(requests_per_second=0.5), 0)
    limiter.charge(0, requests=1)
    with pytest.raises(Overloaded):
        limiter.charge(900, requests=1)
    limiter.charge(2_001, requests=1)


def test_limits_concurrent_live_reads() -> None:
    limiter = RateLimiter(PrincipalLimits(live_reads=1), 0)
    with (
        limiter.live_read(),
        pytest.raises(Overloaded, match="concurrent live reads: the limit is 1"),
        limiter.live_read(),
    ):
        pass
    with limiter.live_read():
        assert limiter.live_reads == 1


def test_unset_limits_are_not_enforced() -> None:
    limiter = RateLimiter(PrincipalLimits(live_reads=1), 0)
    limiter.charge(0, requests=1000, append_bytes=2**40)
    assert not PrincipalLimits(streams=1).has_traffic_limit


def test_heartbeats_have_separate_allowance() -> None:
    limiter = RateLimiter(PrincipalLimits(requests_per_second=1), 0)
    limiter.charge(0, requests=1)
    limiter.charge(0, requests=1, is_heartbeat=True)
    with pytest.raises(Overloaded, match="1 lease heartbeats per second"):
        limiter.charge(0, requests=1, is_heartbeat=True)
