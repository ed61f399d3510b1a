"""The choice of leadership transfers, and of the voters that may take over."""

from collections import Counter
from itertools import product

import pytest

from durable_streams_cluster.routing.balancing_rules import (
    NEW_SHARD_MS,
    NEW_SHARD_STABLE_MS,
    STABLE_MS,
    TRANSFER_COOLDOWN_MS,
    LeaderReport,
    Move,
    TransfereeTracker,
    choose_move,
)

START_MS = NEW_SHARD_MS


def reports_of(leaders: list[str], eligible: str = "abc") -> dict[int, LeaderReport]:
    return {
        shard: LeaderReport(leader, {node: node for node in eligible if node != leader})
        for shard, leader in enumerate(leaders)
    }


@pytest.mark.parametrize("shard_count", [2, 3, 4, 6])
def test_every_placement_converges_and_moves_each_shard_at_most_once(shard_count: int) -> None:
    for placement in product("abc", repeat=shard_count):
        leaders = list(placement)
        moved = set()
        while (move := choose_move(reports_of(leaders))) is not None:
            assert move.shard not in moved
            moved.add(move.shard)
            leaders[move.shard] = move.transferee
        counts = [Counter(leaders)[machine] for machine in "abc"]
        assert max(counts) - min(counts) <= 1


def test_moves_nothing_without_an_eligible_voter_on_a_less_busy_machine() -> None:
    assert choose_move({}) is None
    assert choose_move(reports_of(["a", "a", "b"], eligible="ab")) is None


def test_counts_held_leaders_but_moves_another() -> None:
    assert choose_move({**reports_of(["a", "a"], "ab"), 1: LeaderReport("a", {})}) == Move(0, "b")


def test_counts_leaders_by_machine_and_not_by_node_name() -> None:
    reports = {0: LeaderReport("m1", {"s0-1": "m2"}), 1: LeaderReport("m1", {"s1-1": "m1"})}
    assert choose_move(reports) == Move(0, "s0-1")


@pytest.mark.parametrize(("start_ms", "stable_ms"), [(0, NEW_SHARD_STABLE_MS), (START_MS, STABLE_MS)])
def test_voter_qualifies_after_staying_in_sync(start_ms: int, stable_ms: int) -> None:
    tracker = TransfereeTracker(start_ms, was_transferred=False)
    tracker.observe(start_ms, in_sync=["b", "c"], impaired=[])
    tracker.observe(start_ms + 1, in_sync=["b"], impaired=[])
    tracker.observe(start_ms + 2, in_sync=["b", "c"], impaired=[])
    assert tracker.transferees(start_ms + stable_ms - 1) == []
    assert tracker.transferees(start_ms + stable_ms) == ["b"]


def test_transferred_leadership_is_held_even_while_a_voter_is_down() -> None:
    tracker = TransfereeTracker(START_MS, was_transferred=True)
    tracker.observe(START_MS, in_sync=["b"], impaired=["c"])
    assert tracker.transferees(START_MS + TRANSFER_COOLDOWN_MS - 1) == []
    assert tracker.transferees(START_MS + TRANSFER_COOLDOWN_MS) == ["b"]


def test_restarted_voter_ends_the_hold() -> None:
    tracker = TransfereeTracker(START_MS, was_transferred=True)
    tracker.observe(START_MS, in_sync=[], impaired=["b"])
    tracker.observe(START_MS + 1, in_sync=[], impaired=[])
    tracker.observe(START_MS + 2, in_sync=["b"], impaired=[])
    assert tracker.transferees(START_MS + 2 + STABLE_MS) == ["b"]


def test_failed_transfer_is_not_repeated_at_once() -> None:
    tracker = TransfereeTracker(START_MS, was_transferred=False)
    tracker.observe(START_MS, in_sync=["b"], impaired=[])
    tracker.record_failed_transfer(START_MS + STABLE_MS)
    assert tracker.transferees(START_MS + 2 * STABLE_MS) == []
