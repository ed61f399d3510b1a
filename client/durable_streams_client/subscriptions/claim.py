"""A worker's lease on the pending work of a subscription (PROTOCOL 7)."""

from collections.abc import Mapping

from durable_streams_client.transport.session import Session
from durable_streams_client.types import Offset, PendingStream, StreamAck, SubscriptionLeaseGrant


class Claim:
    """An exclusive lease on pending work. It lasts as long as the worker keeps calling ``ack``."""

    def __init__(self, session: Session, grant: SubscriptionLeaseGrant) -> None:
        self._session = session
        self._lease = grant.lease
        self.subscription: str = grant.lease.subscription
        """The subscription's name."""
        self.wake_id: str = grant.lease.wake_id
        """The ID of the wake."""
        self.generation: int = grant.lease.generation
        """Greater than that of every earlier claim, so it can fence writes to other systems."""
        self.streams: tuple[PendingStream, ...] = grant.streams
        """The streams with unacknowledged data."""
        self.lease_s: float = grant.lease_s
        """The number of seconds after the last ``ack`` at which another worker may claim the work."""

    async def ack(self, offsets: Mapping[str, Offset], *, done: bool = False, timeout_s: float | None = None) -> bool:
        """Acknowledge processed data, and renew or end the lease.

        Args:
            offsets: For each stream path, the offset before which all data is processed. Empty for a heartbeat.
            done: End the lease. Unacknowledged data goes to the next worker.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            Whether the lease ended with work still pending.

        Raises:
            WorkLostError: The lease had already ended. Nothing was acknowledged.
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        timeout_s = self._session.timeout(timeout_s)
        acks = [StreamAck(path, offset) for path, offset in offsets.items()]
        result = await self._session.transport.subscriptions.ack(self._lease, acks, timeout_s, done=done)
        return result.has_pending

    async def release(self, *, timeout_s: float | None = None) -> None:
        """End the lease without acknowledging anything, so that another worker is woken.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            WorkLostError: The lease had already ended.
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        await self._session.transport.subscriptions.release(self._lease, self._session.timeout(timeout_s))
