"""Tests of the simulation's checker of changed lifetimes."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.streams.offsets import Offset
from tests.simulation.lifetime_checker import Change, LifetimeChecker

INFO = StreamInfo("run", "id", "text/plain", Offset(0, 0), Offset(0, 0), False, None, None, "{}", "v0")


def checker_after(*changes: Change, logged_wall_ms: tuple[int, ...] = ()) -> LifetimeChecker:
    checker = LifetimeChecker(INFO, logged_wall_ms, early_fraction=0.05)
    for number, change in enumerate(changes, 1):
        checker.on_acknowledged(change, None, f"v{number}")
    return checker


def test_ttl_counts_from_the_last_change() -> None:
    checker = checker_after(Change(ttl_s=1), Change(ttl_s=1, sent_s=0.9))
    with pytest.raises(AssertionError, match="expired early"):
        checker.on_missing(1.8)
    checker.on_missing(1.9)
    assert checker.is_gone


def test_expiry_time_passes_only_in_entries_after_the_change() -> None:
    change = Change(expires_at_ms=500, logged_count=1)
    with pytest.raises(AssertionError, match="expired early"):
        checker_after(change, logged_wall_ms=(900, 499)).on_missing(60)
    checker = checker_after(change, logged_wall_ms=(100, 500, 100))
    checker.on_missing(0)
    assert checker.is_gone


def test_unknown_change_may_follow_a_later_acknowledged_one() -> None:
    checker = checker_after()
    checker.unknown.append(Change(ttl_s=1))
    checker.on_acknowledged(Change(sent_s=5), None, "v0")
    checker.on_found(INFO)
    checker.on_found(replace(INFO, ttl_s=1))
    checker.on_missing(10)
    assert checker.is_gone


def test_reports_stream_that_comes_back() -> None:
    checker = checker_after(Change(ttl_s=1))
    checker.on_missing(1)
    with pytest.raises(AssertionError, match="came back"):
        checker.on_found(replace(INFO, ttl_s=1))
    with pytest.raises(AssertionError, match="was gone, but accepted"):
        checker.on_acknowledged(Change(), None, "v0")


def test_reports_change_that_is_stored_in_part() -> None:
    checker = checker_after(Change(ttl_s=1, metadata='{"a":1}'))
    with pytest.raises(AssertionError, match="none of the metadata"):
        checker.on_found(replace(INFO, ttl_s=1))
    with pytest.raises(AssertionError, match="none of the lifetimes"):
        checker.on_found(replace(INFO, user_metadata='{"a":1}'))


def test_reports_wrong_result_of_if_match() -> None:
    checker = checker_after(Change(metadata='{"a":1}'))
    with pytest.raises(AssertionError, match="outdated If-Match"):
        checker.on_acknowledged(Change(), "v0", "v1")
    with pytest.raises(AssertionError, match="rejected its current"):
        checker.on_version_mismatch("v1")
