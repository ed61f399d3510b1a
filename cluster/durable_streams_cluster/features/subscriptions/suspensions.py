"""Reporting of suspended subscriptions, including those that have no pending work."""

import asyncio
import logging

from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.subscriptions.authorization import SubscriptionAuthorizer
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.indexed import IndexedSubscription
from durable_streams_cluster.features.subscriptions.pacer import Pacer

SUSPENSION_TASK = "subscription-suspensions"
MIN_SCAN_INTERVAL_S = 5
"""Minimum interval between scans, so that frequent revocations do not keep the node busy."""
MAX_SCAN_INTERVAL_S = 60
"""Interval between scans while the policy is unchanged. A scan that meets a withdrawn key fetches the issuer's JWKS."""

log = logging.getLogger(__name__)


class SuspensionMonitor:
    """Background task that logs each suspension once on each node, and counts the suspended subscriptions.

    It only reports. Requests and deliveries evaluate the credential themselves.
    """

    def __init__(self, index: SubscriptionIndex, authorizer: SubscriptionAuthorizer, pacer: Pacer) -> None:
        self._index = index
        self._authorizer = authorizer
        self._pacer = pacer
        self._suspended: dict[IndexedSubscription, CredentialRef] = {}
        """The suspended subscriptions, each with the credential that was rejected."""
        self._is_scan_requested = False

    def request_scan(self) -> None:
        """Scan soon, because credentials may have lost or regained access."""
        self._is_scan_requested = True

    def count(self) -> int:
        """Return the number of suspended subscriptions, without those deleted or moved since the last scan."""
        return sum(
            self._index.contains(subscription) and _get_credential(subscription) == credential
            for subscription, credential in self._suspended.items()
        )

    async def run(self) -> None:
        """Scan the subscriptions periodically and on request. Runs until cancelled."""
        self.request_scan()
        while True:
            for _ in range(MAX_SCAN_INTERVAL_S // MIN_SCAN_INTERVAL_S):
                await asyncio.sleep(MIN_SCAN_INTERVAL_S)
                if self._is_scan_requested:
                    break
            self._is_scan_requested = False
            await self._scan()

    async def _scan(self) -> None:
        for subscription in {*self._index.by_name.values(), *self._suspended}:
            await self._pacer.acquire(None)
            try:
                await self._check(subscription)
            except Unavailable:  # The issuer's keys or the revocation list cannot be loaded. Keep the last result.
                continue

    async def _check(self, subscription: IndexedSubscription) -> None:
        credential = _get_credential(subscription)
        if (
            credential is None
            or not self._index.contains(subscription)
            or not await self._authorizer.is_suspended(subscription)
        ):
            self._suspended.pop(subscription, None)
        elif self._suspended.get(subscription) != credential:
            self._suspended[subscription] = credential
            fields = {"subscription": subscription.id, "principal": credential.principal}
            log.warning("subscription is suspended", extra={"fields": fields})


def _get_credential(subscription: IndexedSubscription) -> CredentialRef | None:
    """Return the subscription's credential, or None if its creation is incomplete."""
    return subscription.definition.credential if subscription.definition is not None else None
