"""Subscriptions as they are asked for over HTTP and gRPC: JSON in, JSON out (PROTOCOL 6, 7).

=============  =============================================================
``list``       all that who asks may see, by name
``create``     and the same again; ``read``, ``delete``
``link``       streams by name; ``unlink`` some of them
``claim``      take what there is to do
``report``     a worker is at work, or has done it; ``release``: he gives it back
``keys``       what signatures are checked with
=============  =============================================================
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Any
from urllib.parse import quote

from durable_streams_cluster.api import validation as asked
from durable_streams_cluster.api.interface import Control, Controlled
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.scopes import Grants, Operation
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.features.subscriptions import patterns, schemas
from durable_streams_cluster.features.subscriptions.dispatcher import TOKEN_MS
from durable_streams_cluster.features.subscriptions.index import SLICE, Known
from durable_streams_cluster.features.subscriptions.leases import Refused
from durable_streams_cluster.features.subscriptions.model import Wanted
from durable_streams_cluster.features.subscriptions.schemas import Report
from durable_streams_cluster.features.subscriptions.service import Subscriptions
from durable_streams_cluster.features.subscriptions.signing import Keyring

MOST_BODY = 1 << 20
"""Bytes of a request."""
MOST_BY, MOST_URL = 64, 2048
"""Characters."""
MOST_SHOWN = 10_000
"""Streams of a subscription that are told of."""

Answer = tuple[int, Any]
"""A status, and what becomes JSON; None: nothing."""


class Controlling:
    """See ``api.Controls``."""

    def __init__(
        self, subscriptions: Subscriptions, keys: Keyring, may_ask: Callable[[str], bool], limits: Limits, clock: Clock
    ) -> None:
        """``may_ask``: whether a URL may be a webhook's."""
        self._subscriptions = subscriptions
        self._keys = keys
        self._may_ask = may_ask
        self._limits = limits
        self._clock = clock
        self._operations: dict[str, Callable[[Control], Awaitable[Answer]]] = {
            "list": self._list,
            "create": self._create,
            "read": self._read,
            "delete": self._delete,
            "link": self._link,
            "unlink": self._unlink,
            "claim": self._claim,
            "report": self._report,
            "release": self._release,
            "keys": self._published,
        }

    async def control(self, asked: Control) -> Controlled:
        """See ``api.Controls``."""
        operation = self._operations.get(asked.operation, _unknown)
        try:
            _check_sizes(asked)
            if operation not in (self._list, self._published):
                self._check_name(asked.subscription)
            status, told = await operation(asked)
        except BadRequest as error:
            status, told = 400, _error(error.code, str(error))
        except Refused as error:
            status, told = error.status, _error(error.code, str(error), **error.details)
        return Controlled(status, b"" if told is None else schemas.encode(told))

    def _check_name(self, name: str) -> None:
        try:
            asked.stream_path(name, "subscription", min(self._limits.max_path_bytes, schemas.MOST_ID))
        except BadRequest as error:
            raise BadRequest("subscription", error.rule, schemas.INVALID) from None

    # ---------------------------------------------------------------------------------------- subscriptions themselves

    async def _list(self, asked: Control) -> Answer:
        await self._subscriptions.fresh("")
        there = sorted(self._subscriptions.subscribed.by_name.values(), key=lambda known: known.id)
        found = []
        for number, known in enumerate(there, 1):
            if known.made is not None and not _lacks(asked.may, known):
                found.append(_summary(asked, known))
            if number % SLICE == 0:
                await asyncio.sleep(0)
        return 200, {"subscriptions": found}

    async def _create(self, asked: Control) -> Answer:
        wanted = schemas.wanted(asked.body, self._limits.max_path_bytes)
        lacks = _lacking(asked.may, wanted)
        if lacks is not None:
            raise _forbidden(lacks)
        if wanted.webhook is not None and not self._may_ask(wanted.webhook):
            what = f"{wanted.webhook!r} may not be asked: the setting webhooks.allow says who may (https, by default)"
            raise Refused(400, "WEBHOOK_URL_REJECTED", what)
        is_new = await self._subscriptions.create(asked.subscription, wanted, asked.url, asked.owner)
        # Of one that is there already, more may be linked than was asked for.
        return 201 if is_new else 200, await self._about(asked, await self._known(asked))

    async def _read(self, asked: Control) -> Answer:
        return 200, await self._about(asked, await self._known(asked))

    async def _delete(self, asked: Control) -> Answer:
        known = await self._subscriptions.fresh(asked.subscription)
        if known is not None:  # Also one that was begun, and never came to be.
            if known.made is not None:
                _check(asked, known, changes=True)
            await self._subscriptions.delete(asked.subscription)
        return 204, None

    async def _link(self, asked: Control) -> Answer:
        paths = schemas.streams(asked.body, self._limits.max_path_bytes)
        await self._known(asked, changes=True)
        lacks = next((path for path in paths if not _grants(asked.may).allow("read", path)), None)
        if lacks is not None:
            raise _forbidden(f"read:{quote(lacks)}")
        await self._subscriptions.link(asked.subscription, paths)
        return 204, None

    async def _unlink(self, asked: Control) -> Answer:
        paths = schemas.streams(asked.body, self._limits.max_path_bytes)
        await self._known(asked, changes=True)
        await self._subscriptions.unlink(asked.subscription, paths)
        return 204, None

    async def _known(self, asked: Control, *, changes: bool = False) -> Known:
        """The subscription, if who asks may work for it, or change it."""
        known = await self._subscriptions.there(asked.subscription)
        _check(asked, known, changes=changes)
        return known

    async def _about(self, asked: Control, known: Known) -> Any:
        streams = await self._subscriptions.all_linked(known, MOST_SHOWN)
        url = self._subscriptions.url_of(known.settled)
        return schemas.about(_summary(asked, known), streams, (await self._keys.current()).id, url)

    # -------------------------------------------------------------------------------------------------------- workers

    async def _claim(self, asked: Control) -> Answer:
        worker = schemas.worker(asked.body)
        await self._known(asked)
        lease, work, ttl_ms = await self._subscriptions.claim(asked.subscription, worker, asked.by)
        until_s = (self._clock.wall_ms() + TOKEN_MS) // 1000
        token = (await self._keys.current()).token(asked.subscription, lease.generation, until_s)
        return 200, schemas.claimed(lease, token, work, ttl_ms)

    async def _report(self, asked: Control) -> Answer:
        generation = await self._generation(asked)
        report = schemas.report(asked.body)
        more = await self._subscriptions.report(asked.subscription, generation, report, asked.by)
        return 200, {"ok": True, "next_wake": more}

    async def _release(self, asked: Control) -> Answer:
        generation = await self._generation(asked)
        given = schemas.report(asked.body)
        back = Report(given.wake_id, given.generation, [], done=True)
        await self._subscriptions.report(asked.subscription, generation, back, asked.by)
        return 204, None

    async def _generation(self, asked: Control) -> int:
        """That a worker's token is of."""
        key = await self._keys.named(asked.token)
        if key is not None:
            try:
                name, generation = key.opened(asked.token, self._clock.wall_ms() // 1000)
            except ValueError:
                name, generation = "", 0
            if name == asked.subscription:
                return generation
        raise Refused(401, "TOKEN_INVALID", "send the token that came with the work: Authorization: Bearer ...")

    async def _published(self, _: Control) -> Answer:
        return 200, {"keys": await self._keys.published()}


def _check_sizes(asked: Control) -> None:
    for field, size, most in (
        ("body", len(asked.body), MOST_BODY),
        ("by", len(asked.by), MOST_BY),
        ("url", len(asked.url), MOST_URL),
    ):
        if size > most:
            raise BadRequest(field, f"is longer than {most} bytes", schemas.INVALID)


async def _unknown(asked: Control) -> Answer:
    raise Refused(400, schemas.INVALID, f"there is no operation {asked.operation!r}")


def _error(code: str, message: str, **details: object) -> dict[str, object]:
    return {"error": {"code": code, "message": message, **details}}


@lru_cache(maxsize=256)
def _grants(texts: tuple[str, ...]) -> Grants:
    return Grants(texts)


def _lacking(may: tuple[str, ...], wanted: Wanted) -> str | None:
    """What somebody is not granted who wants something of a subscription: he may read all that it is to."""
    needed: list[tuple[Operation, str]] = [("read", path) for path in wanted.streams]
    if wanted.pattern is not None:
        begins = patterns.beginning(wanted.pattern)
        needed.append(("read", begins if begins == wanted.pattern else f"{begins}/" if begins else ""))
        if begins and wanted.pattern.removeprefix(begins).startswith("/**"):  # Which may be nothing.
            needed.append(("read", begins))
    if wanted.wake_stream is not None:
        # No pattern finds it any more, whoever's it is: who may only append there must not do that to others.
        needed += [("create", wanted.wake_stream), ("append", wanted.wake_stream)]
    grants = _grants(may)
    return next((f"{each}:{quote(path) or '*'}" for each, path in needed if not grants.allow(each, path)), None)


def _lacks(may: tuple[str, ...], known: Known) -> str | None:
    """The same of one that is there, to which streams were linked since."""
    grants = _grants(may)
    linked = next((f"read:{quote(path)}" for path in known.named if not grants.allow("read", path)), None)
    return _lacking(may, known.settled.wanted) or linked


def _check(asked: Control, known: Known, *, changes: bool) -> None:
    lacks = _lacks(asked.may, known)
    if lacks is not None:
        raise _forbidden(lacks)
    if changes and not _owns(asked, known):
        raise Refused(403, "FORBIDDEN", "it is somebody else's: only he and operators (admin) may change it")


def _owns(asked: Control, known: Known) -> bool:
    owner = known.settled.owner
    return owner is None or owner == asked.owner or _grants(asked.may).is_admin


def _summary(asked: Control, known: Known) -> Mapping[str, Any]:
    """What is told of it. Where a webhook is may be a secret."""
    shown = schemas.summary(known.id, known.settled, known.lease, pending=bool(known.pending))
    return {**shown, "webhook": {"url": None}} if shown["webhook"] and not _owns(asked, known) else shown


def _forbidden(lacks: str) -> Refused:
    return Refused(403, "FORBIDDEN", f"this takes a token that allows {lacks}")
