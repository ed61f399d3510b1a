"""Tests of lease transitions: one wake at a time, one holder per wake, and no reuse of generations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.features.subscriptions import leases
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.leases import Lease, Wake

TTL = 1000


def refused(call: object) -> SubscriptionError:
    assert callable(call)
    with pytest.raises(SubscriptionError) as caught:
        call()
    return caught.value


def test_a_life_of_a_wake() -> None:
    lease = leases.woken(Lease(), "w1", 10)
    assert lease == Lease(1, Wake("w1", 10))
    lease = leases.claimed(lease, "Ada", "w2", 20, TTL, pending=True, by="")
    assert lease == Lease(1, Wake("w1", 20 + TTL, "Ada")), "the claim takes the existing wake"
    busy = refused(lambda: leases.claimed(lease, "Grace", "w2", 30, TTL, pending=True, by=""))
    assert (busy.code, busy.holder, busy.generation) == ("ALREADY_CLAIMED", "Ada", 1)
    assert leases.check(lease, 1, "w1").holder == "Ada"
    lease = leases.heard(lease, 500, TTL, "Grace")
    assert lease.wake == Wake("w1", 500 + TTL, "Ada")
    lease = leases.over(lease)
    assert refused(lambda: leases.check(lease, 1, "w1")).code == "FENCED"
    lease = leases.claimed(lease, "Grace", "w2", 600, TTL, pending=True, by="")
    assert lease == Lease(2, Wake("w2", 600 + TTL, "Grace")), "a claim starts a wake if there is none"


def test_who_was_silent_for_too_long_has_lost_it() -> None:
    lease = leases.claimed(Lease(), "Ada", "w1", 0, TTL, pending=True, by="")
    assert (
        refused(lambda: leases.claimed(lease, "Grace", "w2", TTL - 1, TTL, pending=True, by="")).code
        == "ALREADY_CLAIMED"
    )
    assert leases.check(lease, 1, "w1"), "the holder can still renew until another worker claims"
    lease = leases.claimed(lease, "Grace", "w2", TTL, TTL, pending=True, by="")
    assert lease == Lease(2, Wake("w2", 2 * TTL, "Grace"))
    assert refused(lambda: leases.check(lease, 1, "w1")).code == "FENCED"
    assert refused(lambda: leases.check(lease, 2, "w1")).code == "FENCED"


def test_a_claim_that_comes_again_is_the_same_claim() -> None:
    lease = leases.claimed(Lease(), "Ada", "w1", 0, TTL, pending=True, by="one")
    again = leases.claimed(lease, "Ada", "w2", 5, TTL, pending=True, by="one")
    assert again == Lease(1, Wake("w1", 5 + TTL, "Ada", by="one")), "a retried claim gets a full TTL"
    assert refused(lambda: leases.claimed(lease, "Ada", "w2", 5, TTL, pending=True, by="two")).code == "ALREADY_CLAIMED"


def test_nothing_to_do() -> None:
    assert refused(lambda: leases.claimed(Lease(), "Ada", "w1", 0, TTL, pending=False, by="")).code == "NO_PENDING_WORK"


@given(st.floats(0, 1))
def test_a_webhook_that_fails_is_tried_less_and_less_often(random_fraction: float) -> None:
    lease, waits, now = leases.woken(Lease(), "w1", 0), [], 0
    for _ in range(9):
        lease = leases.failed(lease, now, random_fraction)
        assert lease.wake is not None
        assert lease.failing
        waits.append(lease.wake.due_ms - now)
        now = lease.wake.due_ms
    expected = [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]
    assert all(0.8 * each - 1 <= wait <= 1.2 * each for wait, each in zip(waits, expected, strict=True))
    taken = leases.heard(lease, now, TTL, "worker")
    assert (taken.failing, taken.wake) == (False, Wake("w1", now + TTL, "worker"))
    assert taken.generation == lease.generation == 1


def test_a_wake_that_nobody_takes_is_told_again_but_not_for_ever() -> None:
    lease, waits = leases.woken(Lease(), "w1", 0), []
    for _ in range(7):
        assert lease.wake is not None
        waits.append(leases.patience_ms(lease.wake, 30_000))
        lease = leases.told_again(lease, 5)
    assert waits == [30_000, 60_000, 120_000, 240_000, 480_000, 600_000, 600_000]
    assert lease.generation == 1
