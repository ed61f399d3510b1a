"""The claims of one worker, from their acquisition to their release, and the recovery from failed requests."""

import asyncio
import contextlib
import logging
import math

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import (
    BadRequestError,
    ClaimedError,
    DurableStreamError,
    NoWorkError,
    PermissionDeniedError,
    QuotaExceededError,
    SubscriptionNotFoundError,
    SubscriptionSuspendedError,
    WorkLostError,
)
from durable_streams_client.subscriptions.attempts import RetryPolicy
from durable_streams_client.subscriptions.candidates import Candidate, Candidates
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.subscriptions.scheduler import StreamScheduler
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Offset, StreamAck, SubscriptionLeaseGrant

WAKE_LATENCY_S = 1.0
"""The time that a worker with ``idle_s`` allows for the wake event that follows a backoff."""
QUOTA_RETRY_S = 2.0
"""The time for which a worker leaves out a subscription whose owner has no quota for another cursor."""

log = logging.getLogger(__name__)


class HeldClaims:
    """The leases that a worker holds. Each method that takes a name concerns that subscription.

    Attributes:
        by_name: The scheduler of each claim in progress.
    """

    def __init__(self, session: Session, worker: str, retry: RetryPolicy, candidates: Candidates) -> None:
        self._session = session
        self._worker = worker
        self._retry = retry
        self._candidates = candidates
        self.by_name: dict[str, StreamScheduler] = {}
        self._origins: dict[str, Candidate] = {}
        """The candidate of each claim in progress. Its key repeats the claim."""
        self._unsent: dict[str, dict[str, StreamAck]] = {}
        """By subscription and path, the acknowledgements that the server has not confirmed."""
        self._retry_at_s: dict[tuple[str, str, Offset], float] = {}

    def find_idle_deadline_s(self, idle_s: float | None) -> float:
        """Return the loop time at which a worker without work stops. The idle time starts after all backoffs."""
        if idle_s is None:
            return math.inf
        return max([loop_time(), *(at_s + WAKE_LATENCY_S for at_s in self._retry_at_s.values())]) + idle_s

    async def acquire(self, name: str) -> StreamScheduler | None:
        """Claim a candidate. Return None if it has no work for this worker."""
        candidate = self._candidates.by_name.pop(name)  # An event that arrives meanwhile may concern a later wake.
        try:
            grant = await self._claim(name, candidate.idempotency_key)
        except BaseException:
            self._candidates.by_name[name] = candidate  # A retry receives the lease that this attempt has acquired.
            raise
        if grant is None:
            return None
        lease = SubscriptionLeaseKeeper(self._session, grant, self._unsent.setdefault(name, {}))
        scheduler = self.by_name[name] = StreamScheduler(self._session, name, lease, self._retry)
        self._origins[name] = candidate
        # Other servers store no checkpoint, and hand out a failed message again at once.
        fresh = (stream for stream in grant.streams if not stream.checkpoint.checksum)
        if any((name, stream.path, stream.offset) in self._retry_at_s for stream in fresh):
            await asyncio.sleep(self._retry.delay_s)
        return scheduler

    async def _claim(self, name: str, idempotency_key: str) -> SubscriptionLeaseGrant | None:
        subscriptions = self._session.transport.subscriptions
        try:
            return await subscriptions.claim(name, self._worker, idempotency_key, self._session.timeout())
        except NoWorkError, ClaimedError:
            pass
        except SubscriptionSuspendedError:  # A wake event follows when the subscription is resumed.
            log.warning("subscription is suspended", extra={"fields": {"subscription": name}})
        except SubscriptionNotFoundError:
            if self._candidates.only_subscription:
                raise
        except (BadRequestError, PermissionDeniedError) as error:
            if self._candidates.only_subscription:
                raise
            # Any user of the wake stream can announce a subscription that is not meant for this worker.
            log.warning("cannot claim subscription; skipping it: %s", error, extra={"fields": {"subscription": name}})
        return None

    async def refresh(self, scheduler: StreamScheduler, busy: set[str]) -> None:
        """Admit the work that has arrived during a claim. This is a ``Review``."""
        origin = self._origins[scheduler.subscription]
        try:
            if await scheduler.lease.refresh(self._worker, origin.idempotency_key, busy):
                scheduler.reload(busy)
        except ClaimedError:  # Other servers hand out new work only with a new lease.
            scheduler.stop()
        except WorkLostError:
            self._candidates.by_name[scheduler.subscription] = origin  # The repetition may have acquired a new lease.
            raise

    async def finish(self, name: str) -> bool:
        """Store the cursors and end the lease. Return whether work is still pending."""
        has_pending = await self.by_name[name].lease.finish()
        self._drop(name)
        return has_pending

    async def finish_all(self) -> None:
        """End every lease. Raise the first error, after which the affected lease expires."""
        leases = [self._drop(name) for name in list(self.by_name)]
        for outcome in await asyncio.gather(*(lease.finish() for lease in leases), return_exceptions=True):
            is_lost = isinstance(outcome, WorkLostError | SubscriptionNotFoundError)
            if isinstance(outcome, BaseException) and not is_lost:
                raise outcome

    async def recover(self, error: DurableStreamError, name: str, backoff: Backoff, *, is_busy: bool = False) -> None:
        """Drop a lost lease, or back off after a transient error, so that the caller can retry. Raise other errors.

        Args:
            error: The error of a request.
            name: The subscription that the request concerns, or an empty string.
            backoff: The caller's backoff.
            is_busy: Whether handlers of that subscription are running, which need its lease.
        """
        is_held = name in self.by_name
        is_over_quota = isinstance(error, QuotaExceededError)
        if is_held and isinstance(error, WorkLostError | SubscriptionNotFoundError):
            log.warning("worker lost its lease: %s", error, extra={"fields": {"worker": self._worker}})
            self._drop(name).lost.set()
        elif is_held and is_over_quota and not is_busy:
            await self._postpone(name, error)
        # A new cursor counts against the quota. A worker has no user to tell, so it waits for the quota too.
        elif error.retryable or error.maybe_applied or is_over_quota:
            wait_s = backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
            log.warning("worker request failed (retrying): %s", error, extra={"fields": {"worker": self._worker}})
            await asyncio.sleep(wait_s)
        else:
            raise error

    async def _postpone(self, name: str, error: DurableStreamError) -> None:
        """Release a subscription that waits for quota. Retrying under its lease could hold up the others."""
        log.warning("cannot store cursors (retrying): %s", error, extra={"fields": {"subscription": name}})
        lease = self._drop(name)
        self._candidates.postpone(name, QUOTA_RETRY_S)
        with contextlib.suppress(DurableStreamError):  # The lease then expires.
            await lease.release()

    def _drop(self, name: str) -> SubscriptionLeaseKeeper:
        lease = self.by_name.pop(name).lease
        del self._origins[name]
        lease.stop_heartbeats()
        recent = {key: at_s for key, at_s in self._retry_at_s.items() if at_s + WAKE_LATENCY_S > loop_time()}
        self._retry_at_s = recent | lease.retry_at_s
        return lease
