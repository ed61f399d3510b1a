"""Public keys of other issuers: read when they are needed, and again when they may have changed."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from durable_streams_cluster.auth.jwt_verifier import Key, read_keys
from durable_streams_cluster.auth.policy import Issuer, is_url
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unavailable

AGAIN_MS = 10_000
"""Whoever sends keys that nobody knows has an issuer asked no more often."""
FRESH_MS = 300_000
"""A key that its issuer withdraws is believed for so long."""

log = logging.getLogger(__name__)

Read = Callable[[str], Awaitable[bytes]]
"""What a URL or a file holds. Raises OSError, ValueError."""


class Keys:
    """Of all issuers of one policy after the other."""

    def __init__(self, read: Read, clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._found: dict[str, tuple[bytes, tuple[Key, ...]]] = {}
        """By where they are; with the text that they were read from."""
        self._changed: set[str] = set()
        """Where others were found than before, whoever had them read, since the last look."""
        self._asked_ms: dict[str, int] = {}
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._reading: dict[str, asyncio.Lock] = {}
        self.problems: dict[str, str] = {}
        """Why they could not be read the last time."""

    async def of(self, issuer: Issuer) -> tuple[Key, ...]:
        """Its keys. Raises Unavailable: they could never be read."""
        if issuer.jwks not in self._found:
            await self.renew(issuer)
        if issuer.jwks not in self._found:
            raise Unavailable(f"the keys of {issuer.name} cannot be had now, so that nobody knows who asks")
        return self._found[issuer.jwks][1]

    async def renew(self, issuer: Issuer) -> None:
        """Read them again, if that was not done just now; together with whoever wants the same."""
        where = issuer.jwks
        asking = self._asking.get(where)
        if asking is None:
            now_ms = self._clock.steady_ms()
            if now_ms - self._asked_ms.get(where, now_ms - AGAIN_MS) < AGAIN_MS:
                return
            self._asked_ms[where] = now_ms
            asking = self._asking[where] = asyncio.ensure_future(self._renew(issuer))
            asking.add_done_callback(lambda _: self._asking.pop(where))
        await asyncio.shield(asking)

    async def look(self, issuer: Issuer) -> bool:
        """Whether they changed since the last look: a file's at once, a URL's after a while."""
        where = issuer.jwks
        if where not in self._found:
            return False
        if not is_url(where):
            await self._renew(issuer)
        elif self._clock.steady_ms() - self._asked_ms[where] >= FRESH_MS:
            await self.renew(issuer)
        changed = where in self._changed
        self._changed.discard(where)
        return changed

    async def _renew(self, issuer: Issuer) -> None:
        # One after the other: what was read first must not take the place of what was read since.
        async with self._reading.setdefault(issuer.jwks, asyncio.Lock()):
            await self._take(issuer)

    async def _take(self, issuer: Issuer) -> None:
        try:
            text = await self._read(issuer.jwks)
            before, found = self._found.get(issuer.jwks), (text, read_keys(text, issuer.algorithms))
            if before is not None and before[0] != text:
                self._changed.add(issuer.jwks)
            self._found[issuer.jwks] = found
            self.problems.pop(issuer.jwks, None)
        except (OSError, ValueError) as error:  # What was found before goes on being believed.
            if self.problems.get(issuer.jwks) != str(error):
                log.error("the keys of %s cannot be read from %s: %s", issuer.name, issuer.jwks, error)  # noqa: TRY400
            self.problems[issuer.jwks] = str(error)
