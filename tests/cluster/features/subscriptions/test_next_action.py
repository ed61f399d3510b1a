"""Tests for the order of the conditions that choose the dispatcher's next action."""

from typing import Any

import pytest

from durable_streams_cluster.features.subscriptions.leases import Wake
from durable_streams_cluster.features.subscriptions.model import CanonicalSpec
from durable_streams_cluster.features.subscriptions.next_action import Action, Wait, choose_next_action

NOW_MS = 100_000
TTL_MS = 30_000
WEBHOOK = CanonicalSpec(type="webhook", lease_ttl_ms=TTL_MS)
PULL = CanonicalSpec(type="pull-wake", lease_ttl_ms=TTL_MS)

OWN = Wake("w-own", NOW_MS)
OWN_OVERDUE = Wake("w-own", NOW_MS - TTL_MS)
INHERITED = Wake("w-earlier", NOW_MS)
HELD = Wake("w-earlier", NOW_MS + 7, holder="worker")
EXPIRED = Wake("w-earlier", NOW_MS, holder="worker")
RETRIED = Wake("w-own", NOW_MS - TTL_MS, attempts=1)

DEFAULTS: dict[str, Any] = {
    "spec": WEBHOOK,
    "wake": None,
    "has_work": True,
    "next_retry_ms": None,
    "is_revoked": False,
    "last_delivered": None,
    "wake_id_suffix": "-own",
    "now_ms": NOW_MS,
}

# The rows are in the order of the conditions. A row named "X before Y" satisfies both.
CASES: dict[str, tuple[dict[str, Any], Action | Wait]] = {
    "ended backoff before idleness": ({"next_retry_ms": NOW_MS, "has_work": False}, Action.END_BACKOFFS),
    "ended backoff before revocation": ({"next_retry_ms": NOW_MS, "is_revoked": True}, Action.END_BACKOFFS),
    "idleness before revocation": ({"has_work": False, "is_revoked": True}, Action.STOP),
    "running backoff before revocation": (
        {"has_work": False, "next_retry_ms": NOW_MS + 5, "is_revoked": True},
        Wait(5),
    ),
    "revocation before new wake": ({"is_revoked": True}, Action.REVOKE_WAKE),
    "revocation before running lease": ({"is_revoked": True, "wake": HELD}, Action.REVOKE_WAKE),
    "new wake before running backoff": ({"next_retry_ms": NOW_MS + 5}, Action.START_WAKE),
    "running lease before expiry": ({"wake": HELD}, Wait(7)),
    "retry delay before replacement": ({"wake": Wake("w-earlier", NOW_MS + 9)}, Wait(9)),
    "expiry before replacement": ({"wake": EXPIRED}, Action.EXPIRE_LEASE),
    "replacement before delivery": ({"wake": INHERITED}, Action.REPLACE_WAKE),
    "inherited pull wake is not replaced": ({"spec": PULL, "wake": INHERITED}, Action.DELIVER),
    "delivery before wait for webhook": ({"wake": OWN}, Action.DELIVER),
    "delivery before redelivery": ({"spec": PULL, "wake": OWN_OVERDUE}, Action.DELIVER),
    "retry with the same ID is delivered": ({"wake": RETRIED, "last_delivered": OWN_OVERDUE}, Action.DELIVER),
    "wait for webhook before wait for claim": ({"wake": OWN, "last_delivered": OWN}, Action.AWAIT_WEBHOOK),
    "wait for webhook before redelivery": ({"wake": OWN_OVERDUE, "last_delivered": OWN_OVERDUE}, Action.AWAIT_WEBHOOK),
    "wait for claim": ({"spec": PULL, "wake": OWN, "last_delivered": OWN}, Wait(TTL_MS)),
    "wait for claim doubles": ({"spec": PULL, "wake": RETRIED, "last_delivered": RETRIED}, Wait(TTL_MS)),
    "redelivery": ({"spec": PULL, "wake": OWN_OVERDUE, "last_delivered": OWN_OVERDUE}, Action.SCHEDULE_REDELIVERY),
}


@pytest.mark.parametrize(("inputs", "expected"), CASES.values(), ids=list(CASES))
def test_first_condition_that_holds_decides(inputs: dict[str, Any], expected: Action | Wait) -> None:
    assert choose_next_action(**(DEFAULTS | inputs)) == expected
