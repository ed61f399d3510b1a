"""The claim behind an exchange, as pure functions. docs/design/subscriptions.md explains the rules.

A shared subscription stores each claim and its paths. An unshared one stores its only claim as the protocol's lease,
which feature level 2 can read. That lease has no paths, so they are derived from each request.
"""

import zlib
from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_client.types import ExchangeRequest
from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.features.subscriptions import leases
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.indexed import IndexedSubscription
from durable_streams_cluster.features.subscriptions.leases import SharedClaim, SubscriptionLease, Wake
from durable_streams_cluster.features.subscriptions.model import ExtendedChange


class ClaimUpdate(NamedTuple):
    """The effect of an exchange on its claim.

    Attributes:
        held: The paths before the exchange.
        granted: The paths that it adds to those that the request keeps.
        has_unheld: Whether pending streams may remain that no claim holds.
        claimant: The credential of the request.
        wake_id: The ID to use for a new wake.
        now_ms: The cluster time.
    """

    held: Collection[str]
    granted: Collection[str]
    has_unheld: bool
    claimant: CredentialRef
    wake_id: str
    now_ms: int


def compute_start_checksum(claim_id: str) -> int:
    """Return the checksum of the attempts that a claim's grants start. The server has not read their messages."""
    return zlib.crc32(claim_id.encode()) >> 1 or 1


def find_held(subscription: IndexedSubscription, request: ExchangeRequest, now_ms: int) -> set[str]:
    """Return the paths that the request's claim holds.

    Raises:
        SubscriptionError: ``FENCED`` if the request is outdated or its claim has ended, or ``ALREADY_CLAIMED``.
    """
    lease = subscription.lease
    wake = lease.wake if subscription.exclusive_holder is not None else None
    mentioned = {*request.keep, *(ack.path for ack in request.acks)}
    if wake is not None and wake.claim_key == request.claim_id:
        sequence = wake.attempts
        # The worker does not know the grants of a response that was lost.
        checksum = compute_start_checksum(request.claim_id)
        started = {path for path, stored in subscription.started.items() if stored.checkpoint.checksum == checksum}
        held = mentioned | started.intersection(subscription.list_held())
    elif (claim := subscription.claims.get(request.claim_id)) is not None:
        sequence = claim.sequence
        held = {path for path, claim_id in subscription.holders.items() if claim_id == request.claim_id}
    elif mentioned:
        raise _fenced(lease)
    elif wake is not None and now_ms < wake.due_ms:
        message = f"lease is held by worker {wake.holder!r}"
        raise SubscriptionError("ALREADY_CLAIMED", message, holder=wake.holder, generation=lease.generation)
    else:
        return set()
    if request.sequence <= sequence or not held.issuperset(request.keep):
        raise _fenced(lease)
    return held


def store(subscription: IndexedSubscription, request: ExchangeRequest, update: ClaimUpdate) -> ExtendedChange:
    """Return the record that renews or ends a claim. The generation of its grants is the lease's next one.

    If the subscription was shared during an exclusive lease, that lease ends, and a claim gets the kept streams.
    """
    lease = subscription.lease
    if update.granted:
        lease = replace(lease, generation=lease.generation + 1)
    due_ms = update.now_ms + subscription.checked_definition.spec.lease_ttl_ms
    paths = {*request.keep, *update.granted}
    if paths and not subscription.is_shared:
        wake = Wake(update.wake_id, due_ms, request.worker, request.sequence, request.claim_id, update.claimant)
        return ExtendedChange(lease=SubscriptionLease(lease.generation, wake))

    # An unclaimed wake exists for as long as unheld work does. Workers remember its event until they find no more.
    if subscription.exclusive_holder is not None or (lease.wake is not None and not update.has_unheld):
        lease = leases.end_wake(lease, "" if update.held or paths else leases.ENDED_WITHOUT_WORK)
    if update.has_unheld and lease.wake is None:
        lease = leases.start_wake(lease, update.wake_id, update.now_ms)
    claims: dict[str, SharedClaim | None] = {}
    if paths:
        claims[request.claim_id] = SharedClaim(request.worker, due_ms, request.sequence, update.claimant)
    elif request.claim_id in subscription.claims:
        claims[request.claim_id] = None
    returned = [path for path in sorted(update.held) if path not in paths and path in subscription.holders]
    added = [path for path in request.keep if path not in subscription.holders]
    holders = dict.fromkeys(returned) | dict.fromkeys([*added, *update.granted], request.claim_id)
    return ExtendedChange(lease=None if lease == subscription.lease else lease, claims=claims, holders=holders)


def end(subscription: IndexedSubscription, claim_ids: Collection[str]) -> ExtendedChange:
    """Return the record that ends claims of a shared subscription. Their running attempts count as lost."""
    paths = [path for path, claim_id in subscription.holders.items() if claim_id in claim_ids]
    return ExtendedChange(claims=dict.fromkeys(claim_ids), holders=dict.fromkeys(paths))


def _fenced(lease: SubscriptionLease) -> SubscriptionError:
    message = "the claim has ended, has a later request, or does not hold a stream that it keeps"
    return SubscriptionError("FENCED", message, generation=lease.generation)
