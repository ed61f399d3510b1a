"""The leader's choice of the next action for a subscription, as a pure function (PROTOCOL 7).

All times are cluster time, in milliseconds.
"""

from enum import Enum, auto
from typing import NamedTuple

from durable_streams_cluster.features.subscriptions.leases import Wake, redelivery_delay_ms
from durable_streams_cluster.features.subscriptions.model import CanonicalSpec


class Action(Enum):
    """A step of the dispatcher."""

    END_BACKOFFS = auto()
    """Make the streams whose retry delay has passed pending again."""
    STOP = auto()
    """Stop dispatching, because the subscription is idle."""
    REVOKE_WAKE = auto()
    """Abort deliveries and end the wake. Without a wake, wait until the subscription is resumed."""
    START_WAKE = auto()
    """Store a new wake."""
    EXPIRE_LEASE = auto()
    """End the wake, because its holder has not renewed the lease."""
    REPLACE_WAKE = auto()
    """Give the wake a new ID, because an earlier leader may have delivered it."""
    DELIVER = auto()
    """Send the wake to the webhook or the wake stream."""
    AWAIT_WEBHOOK = auto()
    """Wait until the delivery in flight has recorded its outcome."""
    SCHEDULE_REDELIVERY = auto()
    """Make the wake due again, because no worker has claimed it."""


class Wait(NamedTuple):
    """A wait for a change of the subscription, which ends after ``timeout_ms`` at the latest."""

    timeout_ms: int


def choose_next_action(
    *,
    spec: CanonicalSpec,
    wake: Wake | None,
    has_work: bool,
    next_retry_ms: int | None,
    is_revoked: bool,
    last_delivered: Wake | None,
    wake_id_suffix: str,
    now_ms: int,
) -> Action | Wait:
    """Return the dispatcher's next step. The order of the conditions matters: the first one that holds decides.

    Args:
        spec: The subscription's configuration.
        wake: The active wake, if there is one.
        has_work: Whether there is an active wake or a pending stream.
        next_retry_ms: The earliest end of a failing stream's retry delay, or None if no stream is delayed.
        is_revoked: Whether the credential of the subscription, or of the worker that holds the lease, is revoked.
        last_delivered: The latest wake that this leader has tried to deliver.
        wake_id_suffix: The suffix of the wake IDs that this leader has generated in its current term.
        now_ms: The current time.
    """
    if next_retry_ms is not None and next_retry_ms <= now_ms:
        return Action.END_BACKOFFS
    if not has_work:
        if next_retry_ms is None:
            return Action.STOP
        return Wait(next_retry_ms - now_ms)
    if is_revoked:
        return Action.REVOKE_WAKE
    if wake is None:
        return Action.START_WAKE
    if wake.due_ms > now_ms:
        return Wait(wake.due_ms - now_ms)
    if wake.holder is not None:
        return Action.EXPIRE_LEASE

    # The wake is unclaimed and due.
    is_webhook = spec.type == "webhook"
    if is_webhook and not wake.id.endswith(wake_id_suffix):
        return Action.REPLACE_WAKE
    if wake != last_delivered:
        return Action.DELIVER
    if is_webhook:
        return Action.AWAIT_WEBHOOK
    redelivery_ms = wake.due_ms + redelivery_delay_ms(wake, spec.lease_ttl_ms)
    if redelivery_ms > now_ms:
        return Wait(redelivery_ms - now_ms)
    return Action.SCHEDULE_REDELIVERY
