"""The lease of a webhook request, behind the interface of an exchange."""

from collections import deque
from dataclasses import replace
from itertools import islice

from durable_streams_client.errors import (
    DurableStreamError,
    OutcomeUnknownError,
    QuotaExceededError,
    UnavailableError,
    WorkLostError,
)
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    ExchangeRequest,
    ExchangeResult,
    StreamAck,
    StreamGrant,
    SubscriptionLeaseGrant,
)

ACK_TIMEOUT_S = 2.0
"""The time limit of an acknowledgement with offsets, which needs the shards of all their streams."""


class WakeLease:
    """An adapter that grants each stream of a wake once, and ends the lease when all granted ones are returned.

    Attributes:
        failure: The error to report, unless an acknowledgement has ended the lease.
    """

    def __init__(self, session: Session, grant: SubscriptionLeaseGrant) -> None:
        self._session = session
        self._grant = grant
        streams = sorted(grant.streams, key=lambda stream: not stream.checkpoint.running)
        self._waiting = deque(StreamGrant(each.path, each.offset, each.tail, each.checkpoint) for each in streams)
        self._has_started = False
        self._has_ended = False
        self.failure: DurableStreamError | None = WorkLostError("the wake's lease has expired")

    async def exchange(self, _name: str, request: ExchangeRequest, timeout_s: float) -> ExchangeResult:
        """Execute an exchange with the protocol's acknowledgement."""
        grants = tuple(islice(self._waiting, request.take))
        is_done = not (grants or request.keep)
        acks = [self._convert(ack, is_kept=ack.path in request.keep) for ack in request.acks]
        is_stored = False
        is_confirmed = False
        if not self._has_ended and (self._has_started or is_done):
            try:
                is_stored, is_confirmed = await self._acknowledge(acks, timeout_s, is_done=is_done)
            except (QuotaExceededError, WorkLostError) as error:
                self.failure = error
                self._waiting.clear()
                self._has_ended = True
                raise WorkLostError(str(error)) from error
            if is_done:
                self.failure = None
        self._has_started = True
        for _ in grants:
            self._waiting.popleft()
        if is_done:
            self._waiting.clear()
            self._has_ended = True
        paths = tuple(ack.path for ack in acks)
        return ExchangeResult(
            grants=grants,
            generation=self._grant.lease.generation,
            lease_ttl_ms=round(self._grant.lease_s * 1000),
            shared=True,  # Asking again would not find new work.
            has_more=bool(self._waiting),
            unstored=() if is_stored else paths,
            unconfirmed=() if is_confirmed else paths,
        )

    @staticmethod
    def _convert(ack: StreamAck, *, is_kept: bool) -> StreamAck:
        """Return the ack without the mark of an interruption, which the next wake would take for a crash."""
        return ack if is_kept else replace(ack, checkpoint=replace(ack.checkpoint, running=False))

    async def _acknowledge(self, acks: list[StreamAck], timeout_s: float, *, is_done: bool) -> tuple[bool, bool]:
        """Return whether the acks are stored, and whether they are confirmed."""
        subscriptions = self._session.transport.subscriptions
        try:
            result = await subscriptions.ack(self._grant.lease, acks, min(timeout_s, ACK_TIMEOUT_S), done=is_done)
        except UnavailableError, OutcomeUnknownError:
            # A heartbeat needs only the subscription's shard. If the offsets fail again after it, another one is down.
            await subscriptions.ack(self._grant.lease, [], timeout_s, done=False)
            try:
                result = await subscriptions.ack(self._grant.lease, acks, min(timeout_s, ACK_TIMEOUT_S), done=is_done)
            except UnavailableError, OutcomeUnknownError:
                await subscriptions.ack(self._grant.lease, [], timeout_s, done=is_done)
                return False, False
        return True, result.is_confirmed
