"""Tests of lease transitions: one wake at a time, one holder per wake, and no reuse of generations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.types import DeliveryFailure
from durable_streams_cluster.auth.credential_ref import ANONYMOUS_CREDENTIAL
from durable_streams_cluster.features.subscriptions import leases
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.leases import SubscriptionLease, Wake

TTL_MS = 1000


def capture_error(call: object) -> SubscriptionError:
    assert callable(call)
    with pytest.raises(SubscriptionError) as caught:
        call()
    return caught.value


def claim(
    lease: SubscriptionLease, worker: str, wake_id: str, now_ms: int, *, has_pending: bool = True, key: str = ""
) -> SubscriptionLease:
    requested = Wake(wake_id, now_ms + TTL_MS, worker, claim_key=key, claimant=ANONYMOUS_CREDENTIAL)
    return leases.claim(lease, requested, now_ms, has_pending=has_pending)


def test_wake_lifecycle() -> None:
    lease = leases.start_wake(SubscriptionLease(), "w1", 10)
    assert lease == SubscriptionLease(1, Wake("w1", 10))
    lease = claim(lease, "Ada", "w2", 20)
    assert lease == SubscriptionLease(1, Wake("w1", 20 + TTL_MS, "Ada", claimant=ANONYMOUS_CREDENTIAL)), (
        "the claim takes the existing wake"
    )
    error = capture_error(lambda: claim(lease, "Grace", "w2", 30))
    assert (error.code, error.holder, error.generation) == ("ALREADY_CLAIMED", "Ada", 1)
    assert leases.check_not_fenced(lease, 1, "w1").holder == "Ada"
    lease = leases.renew(lease, 500, TTL_MS)
    assert lease.wake == Wake("w1", 500 + TTL_MS, "Ada", claimant=ANONYMOUS_CREDENTIAL)
    lease = leases.end_wake(lease)
    assert capture_error(lambda: leases.check_not_fenced(lease, 1, "w1")).code == "FENCED"
    lease = claim(lease, "Grace", "w2", 600)
    assert lease == SubscriptionLease(2, Wake("w2", 600 + TTL_MS, "Grace", claimant=ANONYMOUS_CREDENTIAL)), (
        "a claim starts a wake if there is none"
    )


def test_claim_after_expiry_fences_previous_holder() -> None:
    lease = claim(SubscriptionLease(), "Ada", "w1", 0)
    assert capture_error(lambda: claim(lease, "Grace", "w2", TTL_MS - 1)).code == "ALREADY_CLAIMED"
    assert leases.check_not_fenced(lease, 1, "w1"), "the holder can still renew until another worker claims"
    lease = claim(lease, "Grace", "w2", TTL_MS)
    assert lease == SubscriptionLease(2, Wake("w2", 2 * TTL_MS, "Grace", claimant=ANONYMOUS_CREDENTIAL))
    assert capture_error(lambda: leases.check_not_fenced(lease, 1, "w1")).code == "FENCED"
    assert capture_error(lambda: leases.check_not_fenced(lease, 2, "w1")).code == "FENCED"


def test_claim_is_idempotent() -> None:
    lease = claim(SubscriptionLease(), "Ada", "w1", 0, key="one")
    retried = claim(lease, "Ada", "w2", 5, key="one")
    assert retried == SubscriptionLease(
        1, Wake("w1", 5 + TTL_MS, "Ada", claim_key="one", claimant=ANONYMOUS_CREDENTIAL)
    ), "a retried claim gets a full TTL"
    assert capture_error(lambda: claim(lease, "Ada", "w2", 5, key="two")).code == "ALREADY_CLAIMED"


def test_rejects_claim_without_pending_work() -> None:
    assert (
        capture_error(lambda: claim(SubscriptionLease(), "Ada", "w1", 0, has_pending=False)).code == "NO_PENDING_WORK"
    )


@given(st.floats(0, 1))
def test_retry_delay_grows_exponentially(random_fraction: float) -> None:
    lease = leases.start_wake(SubscriptionLease(), "w1", 0)
    delays_ms = []
    now_ms = 0
    for _ in range(9):
        lease = leases.schedule_retry(lease, DeliveryFailure("refused", now_ms), now_ms, random_fraction)
        assert lease.wake is not None
        assert lease.last_error == DeliveryFailure("refused", now_ms)
        delays_ms.append(lease.wake.due_ms - now_ms)
        now_ms = lease.wake.due_ms
    expected = [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]
    assert all(
        0.8 * expected_ms - 1 <= delay_ms <= 1.2 * expected_ms
        for delay_ms, expected_ms in zip(delays_ms, expected, strict=True)
    )
    renewed = leases.renew(lease, now_ms, TTL_MS)
    assert (renewed.last_error, renewed.wake) == (None, Wake("w1", now_ms + TTL_MS, leases.WEBHOOK_HOLDER))
    assert renewed.generation == lease.generation == 1


def test_redelivery_delay_doubles_up_to_limit() -> None:
    lease = leases.start_wake(SubscriptionLease(), "w1", 0)
    delays_ms = []
    for _ in range(7):
        assert lease.wake is not None
        delays_ms.append(leases.redelivery_delay_ms(lease.wake, 30_000))
        lease = leases.schedule_redelivery(lease, 5)
    assert delays_ms == [30_000, 60_000, 120_000, 240_000, 480_000, 600_000, 600_000]
    assert lease.generation == 1
