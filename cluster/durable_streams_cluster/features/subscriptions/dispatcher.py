"""The leader sees to it that somebody does what there is to do: it tells webhooks and wake streams (PROTOCOL 7).

All that it goes by is in the logs of the subscriptions, so whoever leads next goes on where this one stopped. Who was
told just then may be at work, or not have heard it: the wake is told again under another name, and his word counts no
more.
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
"""So soon a new leader begins."""
AGAIN_S = 1.0
"""After what this node could not do now."""
AT_A_TIME, AT_A_HOST, AT_AN_OWNER = 1_000, 100, 500
"""Webhooks that are waited for, at all, of one host and of one owner's subscriptions: one that is slow or dead holds up
no other."""
MOST_ANSWER = 64 * 1024
"""Bytes of what a webhook answers; nobody reads more."""
WORKER = "webhook"
"""What the one is called who was told over HTTP."""
TOKEN_MS = 7 * DAY_MS
"""So long a worker may speak of one wake."""

log = logging.getLogger(__name__)


class Unanswered(Exception):
    """Nobody said that he took it. Its text says why."""


class Unreached(Unanswered):
    """Nobody was told."""


class Heard(Enum):
    """What came of telling a webhook."""

    DONE = "done"
    """It is all done."""
    TAKEN = "accepted"
    """Somebody works."""
    LATE = "timeout"
    FAILED = "failed"
    """Nobody knows whether somebody does."""
    UNREACHED = "unreachable"
    """Nobody does."""


class Answered(NamedTuple):
    """What a webhook said."""

    status: int
    body: bytes
    """At most ``MOST_ANSWER`` bytes."""


class Hooks(Protocol):
    """Reaches webhooks."""

    def host_of(self, url: str) -> str:
        """Whom a URL leads to, in one form: there are several ways to write it."""
        ...

    async def ask(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        """POST to a URL. Raises Unanswered."""
        ...


class _Attended:
    """A subscription that has something to do, or is worked on."""

    def __init__(self) -> None:
        self.news = asyncio.Event()
        self.told: Wake | None = None
        """The newest wake that this leader has told somebody of."""
        self.task: asyncio.Task[None] | None = None


class Waking:
    """Of one node; it does nothing unless that leads."""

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
        """In which term this node leads, and knows what the leaders before it wrote."""
        self._former: set[str] = set()
        """Wakes of leaders before this one: perhaps they had told somebody."""
        self._attended: dict[Known, _Attended] = {}
        self._posts: set[asyncio.Task[None]] = set()
        self._places = Places(AT_A_TIME)
        self._subscribed.on_change.append(self.look)
        metrics.register(self._collect_metrics)

    async def run(self) -> None:
        """For ever, until cancelled."""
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
        """Whether what the leaders before this one wrote is known here."""
        try:
            await self._subscribed.learn()
        except Exception as error:  # ``Subscribed`` sees to it.
            log.info("subscriptions wait: %s", error)
            return False
        return True

    def _begin(self, term: Term) -> None:
        """This node leads."""
        self._led = term
        there = list(self._subscribed.by_name.values())
        self._former = {known.lease.wake.id for known in there if known.lease.wake is not None}
        for attended in self._attended.values():
            attended.told = None
        for known in there:
            self.look(known)

    def look(self, known: Known) -> None:
        """Something is other than before, perhaps."""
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
        """Until there is nothing to do."""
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
                    log.info("subscription %s waits: %s", known.id, error)
                except Exception:  # Whatever it is, others go on; this one, too, a little later.
                    log.exception("subscription %s waits", known.id)
                attended.told = None  # Perhaps nobody was.
                await asyncio.sleep(AGAIN_S)
        finally:
            del self._attended[known]

    async def _step(self, known: Known, attended: _Attended) -> bool:
        """Do what is due now, or wait for it; False: there is nothing."""
        lease, wanted = known.lease, known.settled.wanted
        wake, now_ms = lease.wake, self._subscriptions.now_ms()
        if wake is None:
            if not self._subscribed.has_pending(known):
                return False
            woken = leases.woken(lease, self._subscriptions.new_wake(), now_ms)
            writes = [self._write(known, lease, woken)]
            if wanted.type == "pull-wake":
                # At once: should somebody claim before that wake is written, his claim begins it.
                attended.told = woken.wake
                writes.append(self._tell(known, woken))
            await asyncio.gather(*writes)
        elif wake.due_ms > now_ms:
            await self._rest(attended, wake.due_ms - now_ms)
        elif wake.holder is not None:
            await self._write(known, lease, leases.over(lease))  # Nothing was heard of him for too long.
        elif wanted.type == "webhook" and wake.id in self._former:
            await self._write(known, lease, leases.anew(lease, self._subscriptions.new_wake()))
        elif wake != attended.told:
            attended.told = wake
            await self._tell(known, lease)
        elif wanted.type == "webhook":
            await attended.news.wait()  # What comes of it is written down.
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
        """Write down what follows from ``lease``, unless something else did."""

        def decide(now: Known) -> tuple[Change | None, None]:
            return Change(lease=then) if now is known and now.lease == lease else None, None

        await self._subscriptions.change(known.id, decide)

    # ---------------------------------------------------------------------------------------------------------- telling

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
        """Write an event to the wake stream."""
        wake_stream = known.settled.wanted.wake_stream
        assert wake_stream is not None
        event = schemas.encode_wake_event(known.id, path, lease.generation, self._clock.wall_ms())
        told: Outcome | BadRequest
        try:
            told = await self._streams.append(Append(wake_stream, JSON, event, False, None, None))
        except BadRequest as error:  # It takes change events only, say.
            told = error
        if not isinstance(told, Appended):
            log.warning("subscription %s: %s takes no events: %s", known.id, wake_stream, type(told).__name__)
            await self._write(known, lease, leases.failed(lease, self._subscriptions.now_ms(), self._random.random()))

    async def _post(self, known: Known, lease: Lease, work: list[Linked]) -> None:
        """Tell a webhook, and write down what comes of it."""
        try:
            heard = await self._hear(known, lease, work)
        except Exception:  # Were nothing written down, nobody would be told again.
            log.exception("subscription %s could not be told", known.id)
            heard = Heard.FAILED
        self._webhook_outcomes[heard.value] += 1
        while self._is_led(known):  # Else whoever leads tells it again.
            try:
                await self._subscriptions.change(known.id, lambda now: (self._after(now, lease, work, heard), None))
            except StorageError as error:
                self._group.fail(error)
                return
            except (SubscriptionError, ClusterError) as error:
                if isinstance(error, SubscriptionError) and error.code == "SUBSCRIPTION_NOT_FOUND":
                    return
                log.info("subscription %s waits: %s", known.id, error)
                await asyncio.sleep(AGAIN_S)
            else:
                return

    async def _hear(self, known: Known, lease: Lease, work: list[Linked]) -> Heard:
        """Tell a webhook; what it says."""
        made, url = known.settled, known.settled.wanted.webhook
        assert url is not None
        host = self._hooks.host_of(url)
        shares = [Share("host", host, AT_A_HOST)]
        if made.owner is not None:  # Where nobody is asked who they are, all would be of one.
            shares.append(Share("owner", made.owner, AT_AN_OWNER))
        try:
            async with self._places.take(*shares):
                if not self._is_led(known):
                    return Heard.UNREACHED  # It is gone, or another node sees to it, since this one waited.
                key, now_ms = await self._keys.current(), self._clock.wall_ms()
                token = key.token(known.id, lease.generation, (now_ms + TOKEN_MS) // 1000)
                body = schemas.encode_webhook(known.id, self._subscriptions.url_of(made), lease, token, work)
                headers = {"Content-Type": JSON, "Webhook-Signature": key.signature(body, now_ms // 1000)}
                async with asyncio.timeout(made.wanted.lease_ttl_ms / 1000):
                    answered = await self._hooks.ask(url, headers, body)
        except TimeoutError:
            log.warning("subscription %s: %s did not answer in time", known.id, host)
            return Heard.LATE
        except Unreached as error:
            log.warning("subscription %s: %s is not reached: %s", known.id, host, error)
            return Heard.UNREACHED
        except (Unanswered, ClusterError) as error:
            log.warning("subscription %s: %s could not be told: %s", known.id, host, error)
            return Heard.FAILED
        if not 200 <= answered.status < 300:
            log.warning("subscription %s: %s answered %d", known.id, host, answered.status)
            return Heard.FAILED
        return Heard.DONE if schemas.is_done(answered.body) else Heard.TAKEN

    def _after(self, now: Known, lease: Lease, work: list[Linked], heard: Heard) -> Change | None:
        """What follows from what a webhook said; None: that wake is over, or the worker was heard of meanwhile."""
        wake, now_ms = now.lease.wake, self._subscriptions.now_ms()
        if wake is None or lease.wake is None or wake.id != lease.wake.id:
            return None
        if heard is Heard.DONE:
            return Change(lease=leases.over(now.lease), links=self._subscriptions.all_done(now, work))
        if wake.holder is not None:
            return None
        if heard is Heard.TAKEN:
            return Change(lease=leases.heard(now.lease, now_ms, now.settled.wanted.lease_ttl_ms, WORKER))
        # Whoever may be at work, and was not heard in time, is not believed any more: the next wake has another name.
        wake_id = self._subscriptions.new_wake() if heard is not Heard.UNREACHED else None
        return Change(lease=leases.failed(now.lease, now_ms, self._random.random(), wake_id))
