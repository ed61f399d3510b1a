"""Subscriptions: durable cursors over many streams, which wake workers when there is something new (PROTOCOL 6, 7)."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal
from uuid import uuid4

from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport import control
from durable_streams_client.transport.session import Session
from durable_streams_client.types import START, ControlRequest, Offset

if TYPE_CHECKING:
    from durable_streams_client.subscriptions.worker import Worker


@dataclass(frozen=True, slots=True)
class Linked:
    """A stream of a subscription."""

    path: str
    explicit: bool
    """It was named, and not found by the pattern."""
    offset: Offset
    """All before is done."""


@dataclass(frozen=True, slots=True)
class SubscriptionInfo:
    """What is known of a subscription (PROTOCOL 6.3)."""

    id: str
    type: Literal["webhook", "pull-wake"]
    status: Literal["active", "failed"]
    """``failed``: the last one who was to be told of work could not be, and is tried again."""
    pattern: str | None
    streams: tuple[Linked, ...]
    """None, where many subscriptions are told of."""
    webhook: str | None
    """URL."""
    jwks_url: str | None
    """Where the keys are that signatures of webhooks are checked with."""
    wake_stream: str | None
    """Path."""
    lease_s: float
    description: str | None
    pending: bool = False
    """There is something to do."""
    holder: str | None = None
    """Who is at work."""


@dataclass(frozen=True, slots=True)
class Pending:
    """A stream with something to do."""

    path: str
    offset: Offset
    """Where that begins."""
    tail: Offset
    """Where it ended when this was said."""


class Claim:
    """Work that nobody else has, for as long as something is heard of who has it."""

    def __init__(
        self,
        session: Session,
        subscription: str,
        wake_id: str,
        generation: int,
        token: str,
        streams: Sequence[Pending],
        lease_s: float,
    ) -> None:
        self._session = session
        self.subscription = subscription
        self.wake_id = wake_id
        self.generation = generation
        """Larger than that of any claim before: what is written elsewhere can be fenced by it."""
        self._token = token
        self.streams = tuple(streams)
        self.lease_s = lease_s
        """After so long without a word, others may claim it."""

    async def ack(self, offsets: Mapping[str, Offset], *, done: bool = False, timeout_s: float | None = None) -> bool:
        """Say that all before these offsets is done, by path; with none, only that somebody is at work.

        ``done``: give the rest back.

        Returns:
            Whether there is more to do, if it was given back.

        Raises:
            WorkLostError: it is another worker's now, or nobody's. Nothing was changed.

        """
        acks = [{"stream": path, "offset": offset} for path, offset in offsets.items()]
        told = await self._report("report", {"acks": acks, "done": done}, timeout_s)
        return bool(told["next_wake"])

    async def release(self, *, timeout_s: float | None = None) -> None:
        """Give it back as it is: another worker is woken. Raises WorkLostError."""
        await self._report("release", {}, timeout_s)

    async def _report(self, operation: str, more: dict[str, Any], timeout_s: float | None) -> Any:
        body = json.dumps({"wake_id": self.wake_id, "generation": self.generation, **more}).encode()
        request = ControlRequest(operation, self.subscription, body, self._token, by=uuid4().hex)
        timeout_s = self._session.timeout(timeout_s)
        return control.answer(await self._session.transport.control(request, timeout_s))


class Subscription:
    """The subscription with one name. Made by ``Client.subscription``; as cheap as a string."""

    def __init__(self, session: Session, name: str) -> None:
        self._session = session
        self.id = name

    def __repr__(self) -> str:
        return f"Subscription({self.id!r})"

    async def create(
        self,
        pattern: str | None = None,
        *,
        streams: Sequence[str] = (),
        webhook: str | None = None,
        wake_stream: str | None = None,
        lease_s: float = 30.0,
        description: str | None = None,
        timeout_s: float | None = None,
    ) -> SubscriptionInfo:
        """Create it, or confirm that it is there as asked (PROTOCOL 6.2). What streams hold already counts as done.

        Args:
            pattern: of paths: ``*`` is one part between two slashes, ``**`` any number of them.
            streams: more, by their paths; they need not be there yet.
            webhook: URL that is told of work. None: workers claim it (``worker``).
            wake_stream: where those hear of it; several subscriptions may share one. None: ``wakes/NAME``. It is
                created if need be.
            lease_s: so long nothing need be heard of a worker, from 1 to 600 seconds.
            description: for people.
            timeout_s: see ``Client``.

        Raises:
            SubscriptionExistsError: another one has this name.
            BadRequestError: a rule is broken; or the URL may not be asked (the cluster's setting ``webhooks.allow``).

        """
        wanted: dict[str, Any] = {"lease_ttl_ms": round(lease_s * 1000)}
        if pattern is not None:
            wanted["pattern"] = pattern
        if streams:
            wanted["streams"] = list(streams)
        if description is not None:
            wanted["description"] = description
        if webhook is not None:
            wanted |= {"type": "webhook", "webhook": {"url": webhook}}
        else:
            wake_stream = wake_stream or f"wakes/{self.id}"
            await Stream(self._session, wake_stream, "application/json").create(timeout_s=timeout_s)
            wanted |= {"type": "pull-wake", "wake_stream": wake_stream}
        return info_of(await self._ask("create", wanted, timeout_s))

    async def read(self, *, timeout_s: float | None = None) -> SubscriptionInfo:
        """What is known of it. Raises SubscriptionNotFoundError."""
        return info_of(await self._ask("read", None, timeout_s))

    async def delete(self, *, timeout_s: float | None = None) -> None:
        """End it, be it there or not. Its wake stream stays."""
        await self._ask("delete", None, timeout_s)

    async def link(self, *paths: str, timeout_s: float | None = None) -> None:
        """Have it take more streams, from their end on (PROTOCOL 6.4)."""
        await self._ask("link", {"streams": paths}, timeout_s)

    async def unlink(self, *paths: str, timeout_s: float | None = None) -> None:
        """Have it take these no more, unless its pattern fits."""
        await self._ask("unlink", {"streams": paths}, timeout_s)

    async def claim(self, worker: str, *, by: str = "", timeout_s: float | None = None) -> Claim:
        """Take what there is to do (PROTOCOL 7.2). ``worker()`` does that, and all that follows.

        Args:
            worker: a name for people.
            by: names this claim at random: when nobody answered, the same again is granted, and not refused because
                this very worker has it.
            timeout_s: see ``Client``.

        Raises:
            NoWorkError: there is nothing to do.
            ClaimedError: another worker is at it.

        """
        told = await self._ask("claim", {"worker": worker}, timeout_s, by)
        return claim_of(self._session, self.id, told, told["token"], told["lease_ttl_ms"] / 1000)

    def worker(self, name: str = "", *, max_bytes: int = 0, idle_s: float | None = None) -> "Worker":
        """One that does what there is to do in this subscription: see ``Client.worker``."""
        from durable_streams_client.subscriptions.worker import Worker  # noqa: PLC0415

        return Worker(self._session, "", self.id, name, max_bytes, idle_s)

    async def _ask(self, operation: str, body: Any, timeout_s: float | None, by: str = "") -> Any:
        given = json.dumps(body).encode() if body is not None else b""
        request = ControlRequest(operation, self.id, given, by=by or uuid4().hex)
        return control.answer(await self._session.transport.control(request, self._session.timeout(timeout_s)))


def claim_of(session: Session, name: str, told: Any, token: str, lease_s: float) -> Claim:
    """From what a worker is told, who claimed it or is a webhook."""
    streams = [
        Pending(each["path"], _offset(each["acked_offset"]), each["tail_offset"])
        for each in told["streams"]
        if each["has_pending"]
    ]
    return Claim(session, name, told["wake_id"], told["generation"], token, streams, lease_s)


def info_of(told: Any) -> SubscriptionInfo:
    """From what is told of one."""
    webhook = told.get("webhook") or {}
    holder = told.get("holder")
    return SubscriptionInfo(
        id=told["id"],
        type=told["type"],
        status=told["status"],
        pattern=told.get("pattern"),
        streams=tuple(
            Linked(each["path"], each["link_type"] == "explicit", _offset(each["acked_offset"]))
            for each in told.get("streams", ())
        ),
        webhook=webhook.get("url"),
        jwks_url=webhook.get("signing", {}).get("jwks_url"),
        wake_stream=told.get("wake_stream"),
        lease_s=told["lease_ttl_ms"] / 1000,
        description=told.get("description"),
        pending=bool(told.get("pending")),
        holder=holder if isinstance(holder, str) else None,
    )


def _offset(acked: str) -> Offset:
    return START if acked == "-1" else acked


async def list_subscriptions(session: Session, timeout_s: float | None = None) -> list[SubscriptionInfo]:
    """Return the subscriptions that the caller may see, sorted by name."""
    reply = await session.transport.control(ControlRequest("list"), session.timeout(timeout_s))
    return [info_of(each) for each in control.answer(reply)["subscriptions"]]
