"""Delivery of wakes to webhooks and wake streams (PROTOCOL 7).

Only the leader delivers wakes. All durable state is in the subscription logs, so a new leader resumes where the
previous one stopped. It cannot know whether a webhook request that was in flight arrived. It therefore replaces that
wake with one that has a new ID and generation, which fences any worker that received the old one.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Iterator
from enum import Enum
from random import Random
from typing import NamedTuple, Protocol

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.common.ids import Term
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import leases, schemas
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import Known
from durable_streams_cluster.features.subscriptions.leases import Lease, Wake
from durable_streams_cluster.features.subscriptions.limiter import Places, Share
from durable_streams_cluster.features.subscriptions.model import Change, Linked
from durable_streams_cluster.features.subscriptions.service import JSON, Subscriptions
from durable_streams_cluster.features.subscriptions.signing import DAY_MS, Keyring
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.outcomes import Appended, Outcome
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, counter, gauge

LOOK_S = 0.1
"""Interval between checks for a leadership change."""
AGAIN_S = 1.0
"""Delay before an operation that failed on this node is retried."""
AT_A_TIME, MAX_IN_FLIGHT_PER_HOST, AT_AN_OWNER = 1_000, 100, 500
"""Limits on webhook requests in flight: in total, per host and per subscription owner.

They keep a slow or dead endpoint from delaying the others.
"""
MOST_ANSWER = 64 * 1024
"""Size at which the body of a webhook response is truncated."""
WORKER = "webhook"
"""Holder name recorded for a lease that a webhook accepted."""
TOKEN_MS = 7 * DAY_MS
"""Lifetime of a worker token."""

log = logging.getLogger(__name__)


class Unanswered(Exception):
    """A webhook request that got no complete response. The endpoint may have received it."""


class Unreached(Unanswered):
    """A webhook request that certainly did not reach the endpoint."""


class Heard(Enum):
    """Outcome of a webhook delivery. The values are metric labels."""

    DONE = "done"
    """The webhook processed all the work before it responded."""
    TAKEN = "accepted"
    """The webhook accepted the work and will acknowledge it through the callback URL."""
    LATE = "timeout"
    """The request timed out. A worker may still be processing it."""
    FAILED = "failed"
    """The request failed. A worker may still be processing it."""
    UNREACHED = "unreachable"
    """The request was not delivered, so no worker is processing it."""


class Answered(NamedTuple):
    """HTTP response of a webhook."""

    status: int
    body: bytes
    """Response body, truncated to ``MAX_RESPONSE_BYTES``."""


class Hooks(Protocol):
    """Sender of webhook requests."""

    def host_of(self, url: str) -> str:
        """Return the normalized host of a URL, so that different spellings share one concurrency limit."""
        ...

    async def ask(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        """Send a POST request and return the response.

        Raises:
            WebhookError: No complete response was received.
        """
        ...


class _Attended:
    """Dispatch state of a subscription that has pending work or an active wake."""

    def __init__(self) -> None:
        self.news = asyncio.Event()
        self.told: Wake | None = None
        """The latest wake that this leader has tried to deliver."""
        self.task: asyncio.Task[None] | None = None


class Waking:
    """Background task that starts, delivers, retries and expires wakes while this node is the leader."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreams,
        subscriptions: Subscriptions,
        keys: Keyring,
        hooks: Hooks,
        clock: Clock,
        random: Random,
        metrics: Metrics,
    ) -> None:
        self._group = group
        self._streams = streams
        self._subscriptions = subscriptions
        self._subscribed = subscriptions.subscribed
        self._keys = keys
        self._hooks = hooks
        self._clock = clock
        self._random = random
        self._webhook_outcomes: Counter[str] = Counter()
        self._led: Term | None = None
        """The term in which this node is the leader and has caught up with the writes of earlier leaders."""
        self._former: set[str] = set()
        """IDs of the wakes that earlier leaders started and may already have delivered."""
        self._attended: dict[Known, _Attended] = {}
        self._posts: set[asyncio.Task[None]] = set()
        self._places = Places(AT_A_TIME)
        self._subscribed.on_change.append(self.look)
        metrics.register(self._collect_metrics)

    async def run(self) -> None:
        """Start dispatching whenever this node becomes the leader. Runs until cancelled."""
        try:
            while True:
                term = self._group.term if self._group.is_active_leader else None
                if term != self._led:
                    self._led = None
                    if term is not None and await self._knows_all():
                        self._begin(term)
                await asyncio.sleep(LOOK_S)
        finally:
            self._led = None
            for task in (*self._posts, *(attended.task for attended in self._attended.values() if attended.task)):
                task.cancel()

    async def _knows_all(self) -> bool:
        """Wait until the index includes the writes of earlier leaders. Return False if reading them failed."""
        try:
            await self._subscribed.learn()
        except Exception as error:  # ``SubscriptionIndex.run`` handles the error.
            log.info("wake dispatch delayed; subscription index is not ready", extra={"fields": {"error": str(error)}})
            return False
        return True

    def _begin(self, term: Term) -> None:
        self._led = term
        there = list(self._subscribed.by_name.values())
        self._former = {known.lease.wake.id for known in there if known.lease.wake is not None}
        for attended in self._attended.values():
            attended.told = None
        for known in there:
            self.look(known)

    def look(self, known: Known) -> None:
        """Notify the subscription's dispatch task of a possible change, or start a task if one is needed."""
        attended = self._attended.get(known)
        if attended is not None:
            attended.news.set()
        elif self._is_led(known) and (known.pending or known.lease.wake is not None):
            attended = self._attended[known] = _Attended()
            attended.task = asyncio.ensure_future(self._attend(known, attended))

    def _collect_metrics(self) -> Iterator[Metric]:
        subscriptions = self._subscribed.by_name.values()
        counts = {"all": len(subscriptions), "pending": sum(bool(each.pending) for each in subscriptions)}
        yield gauge("subscriptions", "Subscriptions: all, and those with pending work.", counts, "state")
        yield counter("webhook_deliveries", "Webhook deliveries, by outcome.", self._webhook_outcomes, "outcome")

    def _is_led(self, known: Known) -> bool:
        leads = self._led is not None and self._group.is_active_leader and self._group.term == self._led
        return leads and self._subscribed.by_name.get(known.id) is known

    async def _attend(self, known: Known, attended: _Attended) -> None:
        """Dispatch wakes for one subscription until it is idle or deleted, or this node loses leadership."""
        try:
            while self._is_led(known):
                attended.news.clear()
                try:
                    if not await self._step(known, attended):
                        return
                    continue
                except StorageError as error:
                    self._group.fail(error)
                    return
                except (SubscriptionError, ClusterError) as error:
                    log.info(
                        "wake dispatch failed; retrying",
                        extra={"fields": {"subscription": known.id, "error": str(error)}},
                    )
                except Exception:  # An unexpected error must not stop dispatch for this or any other subscription.
                    log.exception(
                        "unexpected error in wake dispatch; retrying", extra={"fields": {"subscription": known.id}}
                    )
                attended.told = None  # The wake may not have been delivered.
                await asyncio.sleep(AGAIN_S)
        finally:
            del self._attended[known]

    async def _step(self, known: Known, attended: _Attended) -> bool:
        """Perform the next lease transition, or wait until it is due. Return False if the subscription is idle."""
        lease, wanted = known.lease, known.settled.wanted
        wake, now_ms = lease.wake, self._subscriptions.now_ms()
        if wake is None:
            if not self._subscribed.has_pending(known):
                return False
            woken = leases.woken(lease, self._subscriptions.new_wake(), now_ms)
            writes = [self._write(known, lease, woken)]
            if wanted.type == "pull-wake":
                # Publish the event without waiting for the lease write. If a worker claims before that write commits,
                # the claim itself starts the wake.
                attended.told = woken.wake
                writes.append(self._tell(known, woken))
            await asyncio.gather(*writes)
        elif wake.due_ms > now_ms:
            await self._rest(attended, wake.due_ms - now_ms)
        elif wake.holder is not None:
            await self._write(known, lease, leases.over(lease))  # The holder's lease has expired.
        elif wanted.type == "webhook" and wake.id in self._former:
            await self._write(known, lease, leases.anew(lease, self._subscriptions.new_wake()))
        elif wake != attended.told:
            attended.told = wake
            await self._tell(known, lease)
        elif wanted.type == "webhook":
            await attended.news.wait()  # The delivery task records the outcome, which sets this event.
        elif now_ms < wake.due_ms + (patience_ms := leases.patience_ms(wake, wanted.lease_ttl_ms)):
            await self._rest(attended, wake.due_ms + patience_ms - now_ms)
        else:
            await self._write(known, lease, leases.told_again(lease, now_ms))
        return True

    async def _rest(self, attended: _Attended, for_ms: int) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(for_ms / 1000):
                await attended.news.wait()

    async def _write(self, known: Known, lease: Lease, then: Lease) -> None:
        """Replace ``expected`` with ``updated``, unless the subscription's lease has changed in the meantime."""

        def decide(now: Known) -> tuple[Change | None, None]:
            return Change(lease=then) if now is known and now.lease == lease else None, None

        await self._subscriptions.change(known.id, decide)

    # --------------------------------------------------------------------------------------------------------- delivery

    async def _tell(self, known: Known, lease: Lease) -> None:
        work = self._subscriptions.pending(known)
        if not work:
            await self._write(known, lease, leases.over(lease))
        elif known.settled.wanted.type == "webhook":
            post = asyncio.ensure_future(self._post(known, lease, work))
            self._posts.add(post)
            post.add_done_callback(self._posts.discard)
        else:
            await self._say(known, lease, work[0].path)

    async def _say(self, known: Known, lease: Lease, path: str) -> None:
        """Append a wake event to the wake stream, and schedule a retry if the stream rejects it."""
        wake_stream = known.settled.wanted.wake_stream
        assert wake_stream is not None
        event = schemas.encode_wake_event(known.id, path, lease.generation, self._clock.wall_ms())
        told: Outcome | BadRequest
        try:
            told = await self._streams.append(Append(wake_stream, JSON, event, False, None, None))
        except BadRequest as error:  # For example, the stream accepts only state change events.
            told = error
        if not isinstance(told, Appended):
            log.warning(
                "wake stream rejected wake event",
                extra={"fields": {"subscription": known.id, "wake_stream": wake_stream, "reason": type(told).__name__}},
            )
            await self._write(known, lease, leases.failed(lease, self._subscriptions.now_ms(), self._random.random()))

    async def _post(self, known: Known, lease: Lease, work: list[Linked]) -> None:
        """Call the webhook and record the outcome in the subscription's log."""
        try:
            heard = await self._hear(known, lease, work)
        except Exception:  # An outcome must always be recorded, or the wake would never be retried.
            log.exception("unexpected error in webhook delivery", extra={"fields": {"subscription": known.id}})
            heard = Heard.FAILED
        self._webhook_outcomes[heard.value] += 1
        while self._is_led(known):  # After a leadership change, the new leader redelivers the wake.
            try:
                await self._subscriptions.change(known.id, lambda now: (self._after(now, lease, work, heard), None))
            except StorageError as error:
                self._group.fail(error)
                return
            except (SubscriptionError, ClusterError) as error:
                if isinstance(error, SubscriptionError) and error.code == "SUBSCRIPTION_NOT_FOUND":
                    return
                log.info(
                    "failed to record webhook outcome; retrying",
                    extra={"fields": {"subscription": known.id, "error": str(error)}},
                )
                await asyncio.sleep(AGAIN_S)
            else:
                return

    async def _hear(self, known: Known, lease: Lease, work: list[Linked]) -> Heard:
        """Send a signed webhook request within the concurrency limits, and classify the response."""
        made, url = known.settled, known.settled.wanted.webhook
        assert url is not None
        host = self._hooks.host_of(url)
        fields = {"subscription": known.id, "host": host}
        shares = [Share("host", host, MAX_IN_FLIGHT_PER_HOST)]
        # Without authentication there are no owners, and all subscriptions would share one limit.
        if made.owner is not None:
            shares.append(Share("owner", made.owner, AT_AN_OWNER))
        try:
            async with self._places.take(*shares):
                if not self._is_led(known):
                    # The subscription was deleted, or leadership moved, while this request was queued.
                    return Heard.UNREACHED
                key, now_ms = await self._keys.current(), self._clock.wall_ms()
                token = key.token(known.id, lease.generation, (now_ms + TOKEN_MS) // 1000)
                body = schemas.encode_webhook(known.id, self._subscriptions.url_of(made), lease, token, work)
                headers = {"Content-Type": JSON, "Webhook-Signature": key.signature(body, now_ms // 1000)}
                async with asyncio.timeout(made.wanted.lease_ttl_ms / 1000):
                    answered = await self._hooks.ask(url, headers, body)
        except TimeoutError:
            log.warning("webhook request timed out", extra={"fields": fields})
            return Heard.LATE
        except Unreached as error:
            log.warning("webhook is unreachable", extra={"fields": {**fields, "error": str(error)}})
            return Heard.UNREACHED
        except (Unanswered, ClusterError) as error:
            log.warning("webhook request failed", extra={"fields": {**fields, "error": str(error)}})
            return Heard.FAILED
        if not 200 <= answered.status < 300:
            log.warning("webhook returned non-2xx status", extra={"fields": {**fields, "status": answered.status}})
            return Heard.FAILED
        return Heard.DONE if schemas.is_done(answered.body) else Heard.TAKEN

    def _after(self, now: Known, lease: Lease, work: list[Linked], heard: Heard) -> Change | None:
        """Return the change that records the outcome of a delivery.

        Return None if the wake has already ended, or if the worker has called back and the outcome is not ``DONE``.
        """
        wake, now_ms = now.lease.wake, self._subscriptions.now_ms()
        if wake is None or lease.wake is None or wake.id != lease.wake.id:
            return None
        if heard is Heard.DONE:
            return Change(lease=leases.over(now.lease), links=self._subscriptions.all_done(now, work))
        if wake.holder is not None:
            return None
        if heard is Heard.TAKEN:
            return Change(lease=leases.heard(now.lease, now_ms, now.settled.wanted.lease_ttl_ms, WORKER))
        # A worker may have received the request and still be running. Retry with a new wake ID to fence it.
        wake_id = self._subscriptions.new_wake() if heard is not Heard.UNREACHED else None
        return Change(lease=leases.failed(now.lease, now_ms, self._random.random(), wake_id))
