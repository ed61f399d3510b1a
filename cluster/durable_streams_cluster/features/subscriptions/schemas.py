"""What is asked of subscriptions, as the protocol writes it, in one form (PROTOCOL 6.2, 7.1, 7.2). Pure.

What is told of subscriptions, as the protocol writes it (PROTOCOL 6.3, 7.1, 7.2). Pure.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.features.subscriptions import patterns
from durable_streams_cluster.features.subscriptions.leases import Lease
from durable_streams_cluster.features.subscriptions.model import Link, Made, Wanted

INVALID = "INVALID_REQUEST"
LEASES_MS = 1_000, 600_000
"""The shortest and the longest lease."""
MOST_ID = 256
"""Characters of a subscription's name, a worker's, and of what describes a subscription, four times as many."""
MOST_NAMED = 1_000
"""Streams that are named in one request, to link them or to say that they are done."""

T = TypeVar("T")


class _Webhook(msgspec.Struct):
    url: str


class _Wanted(msgspec.Struct):
    type: Literal["webhook", "pull-wake"]
    pattern: str | None = None
    streams: list[str] = []
    webhook: _Webhook | None = None
    wake_stream: str | None = None
    lease_ttl_ms: int = 30_000
    description: str | None = None


class _Streams(msgspec.Struct):
    streams: list[str]


class _Claim(msgspec.Struct):
    worker: str


class Ack(msgspec.Struct, frozen=True):
    """All of a stream up to there is done."""

    offset: str
    stream: str = ""
    path: str = ""
    """Another name for it, which others take."""


class Report(msgspec.Struct, frozen=True):
    """What a worker says of a wake."""

    wake_id: str
    generation: int
    acks: list[Ack] = []
    done: bool = False


def wanted(body: bytes, max_path_bytes: int) -> Wanted:
    """A subscription. Raises BadRequest."""
    given = _read(body, _Wanted)
    if given.type == "webhook" and given.webhook is None:
        raise BadRequest("webhook", 'is needed for a webhook: {"url": "https://..."}', INVALID)
    if given.type == "pull-wake" and not given.wake_stream:
        raise BadRequest("wake_stream", "is needed for pull-wake: the stream in which workers hear of work", INVALID)
    if not LEASES_MS[0] <= given.lease_ttl_ms <= LEASES_MS[1]:
        raise BadRequest("lease_ttl_ms", f"must be an integer from {LEASES_MS[0]} to {LEASES_MS[1]}", INVALID)
    if given.description is not None and len(given.description) > 4 * MOST_ID:
        raise BadRequest("description", f"is longer than {4 * MOST_ID} characters", INVALID)
    pattern = (given.pattern or "").strip("/") or None
    streams = _paths(given.streams, max_path_bytes)
    if pattern is None and not streams:
        raise BadRequest("pattern", "or streams is needed: what is this subscription to?", INVALID)
    if pattern is not None:
        try:
            _path(patterns.check(pattern), "pattern", max_path_bytes)
        except ValueError as error:
            raise BadRequest("pattern", str(error), INVALID) from None
    wake_stream = _path(given.wake_stream or "", "wake_stream", max_path_bytes) if given.type == "pull-wake" else None
    if wake_stream in streams:
        raise BadRequest("wake_stream", "is one of streams: each wake would ask for the next one", INVALID)
    webhook = given.webhook.url if given.type == "webhook" and given.webhook is not None else None
    return Wanted(given.type, pattern, streams, webhook, wake_stream, given.lease_ttl_ms, given.description)


def streams(body: bytes, max_path_bytes: int) -> tuple[str, ...]:
    """Streams that are to be linked. Raises BadRequest."""
    return _paths(_read(body, _Streams).streams, max_path_bytes)


def worker(body: bytes) -> str:
    """Who wants to work. Raises BadRequest."""
    found = _read(body, _Claim).worker
    if not 0 < len(found) <= MOST_ID:
        raise BadRequest("worker", f"must have 1 to {MOST_ID} characters", INVALID)
    return found


def report(body: bytes) -> Report:
    """What a worker says. Raises BadRequest."""
    found = _read(body, Report)
    if len(found.acks) > MOST_NAMED:
        raise BadRequest("acks", f"has more than {MOST_NAMED} streams", INVALID)
    return found


def _paths(given: list[str], max_bytes: int) -> tuple[str, ...]:
    if len(given) > MOST_NAMED:
        raise BadRequest("streams", f"names more than {MOST_NAMED} streams: use a pattern", INVALID)
    return tuple(sorted({_path(each, "streams", max_bytes) for each in given}))


def _path(given: str, field: str, max_bytes: int) -> str:
    try:
        return validation.stream_path(given.strip("/"), field, max_bytes)
    except BadRequest as error:
        raise BadRequest(field, error.rule, INVALID) from None


def _read(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except (msgspec.DecodeError, RecursionError) as error:  # What is said of its parts, too.
        raise BadRequest("body", f"is not what is asked for: {error}", INVALID) from None


NEVER_ACKED = "-1"
"""Of a stream of which nothing was done yet: where readers begin (PROTOCOL 8)."""

encode = msgspec.json.Encoder().encode


class _Answer(msgspec.Struct):
    done: bool = False


_decode = msgspec.json.Decoder(_Answer).decode


class Linked(NamedTuple):
    """A stream, and how much of it is done."""

    path: str
    explicit: bool
    """It was named, and not found by the pattern."""
    acked: str
    """Offset."""
    tail: str
    """Offset; empty: there is no such stream."""
    link: Link
    """What says that all of it is done."""

    @property
    def is_pending(self) -> bool:
        """Whether there is something to do."""
        return self.link.acked > 0 and self.tail != self.acked


def event(name: str, path: str, generation: int, now_ms: int) -> bytes:
    """What stands in the wake stream. ``path``: a stream with something to do; ``now_ms``: Unix."""
    return encode({"type": "wake", "subscription_id": name, "stream": path, "generation": generation, "ts": now_ms})


def claimed(lease: Lease, token: str, work: Iterable[Linked], ttl_ms: int) -> Mapping[str, Any]:
    """What a worker is told who has claimed it."""
    assert lease.wake is not None
    return {
        "wake_id": lease.wake.id,
        "generation": lease.generation,
        "token": token,
        "streams": _work(work),
        "lease_ttl_ms": ttl_ms,
    }


def webhook(name: str, url: str, lease: Lease, token: str, work: Iterable[Linked]) -> bytes:
    """What a webhook is told. ``url``: what URLs of streams begin with for it."""
    assert lease.wake is not None
    return encode(
        {
            "subscription_id": name,
            "wake_id": lease.wake.id,
            "generation": lease.generation,
            "streams": _work(work),
            "callback_url": f"{url}/__ds/subscriptions/{quote(name, safe='')}/callback",
            "callback_token": token,
        }
    )


def is_done(answer: bytes) -> bool:
    """Whether a webhook says that all is done which it was told of."""
    try:
        return _decode(answer).done
    except (ValueError, RecursionError):
        return False


def about(summary: Mapping[str, Any], streams: Sequence[Linked], key: str, url: str) -> Mapping[str, Any]:
    """What is told to who asks for a subscription.

    Args:
        summary: Of ``summary``.
        streams: That are linked.
        key: The name of the one that signs now.
        url: What URLs of streams begin with.

    """
    webhook = summary["webhook"]
    if webhook is not None:
        webhook = {**webhook, "signing": {"alg": "ed25519", "kid": key, "jwks_url": f"{url}/__ds/jwks.json"}}
    return {**summary, "streams": [_linked(each) for each in streams], "webhook": webhook}


def summary(name: str, made: Made, lease: Lease, *, pending: bool) -> Mapping[str, Any]:
    """What is told of one among many."""
    created = datetime.fromtimestamp(made.at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return {
        "id": name,
        "subscription_id": name,
        "type": made.wanted.type,
        "pattern": made.wanted.pattern,
        "webhook": {"url": made.wanted.webhook} if made.wanted.webhook is not None else None,
        "wake_stream": made.wanted.wake_stream,
        "lease_ttl_ms": made.wanted.lease_ttl_ms,
        "pending": pending,
        "status": "failed" if lease.failing else "active",
        "generation": lease.generation,
        "holder": lease.wake.holder if lease.wake is not None else None,
        "created_at": created.replace("+00:00", "Z"),
        "description": made.wanted.description,
    }


def _linked(linked: Linked) -> dict[str, Any]:
    link_type = "explicit" if linked.explicit else "glob"
    return {"path": linked.path, "link_type": link_type, "acked_offset": linked.acked}


def _work(work: Iterable[Linked]) -> list[dict[str, Any]]:
    return [{**_linked(each), "tail_offset": each.tail, "has_pending": True} for each in work]
