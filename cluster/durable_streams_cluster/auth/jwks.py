"""Cache of the public keys (JWKS) of external issuers, loaded on demand and refreshed periodically."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from durable_streams_cluster.auth.jwt_verifier import Key, read_keys
from durable_streams_cluster.auth.policy import Issuer, is_url
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unavailable

AGAIN_MS = 10_000
"""Minimum interval between fetches, so that tokens with unknown key IDs cannot flood an issuer."""
FRESH_MS = 300_000
"""Age at which a JWKS from a URL is fetched again. A revoked key stays trusted for this long."""

log = logging.getLogger(__name__)

Read = Callable[[str], Awaitable[bytes]]
"""Returns the contents of a URL or file. Raises OSError or ValueError."""


class Keys:
    """The public keys of all issuers. The cache outlives policy reloads."""

    def __init__(self, read: Read, clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._found: dict[str, tuple[bytes, tuple[Key, ...]]] = {}
        """The raw document and its parsed keys, by JWKS location."""
        self._changed: set[str] = set()
        """Locations whose keys changed since the last ``look``, including changes that a request's fetch discovered."""
        self._asked_ms: dict[str, int] = {}
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._reading: dict[str, asyncio.Lock] = {}
        self.problems: dict[str, str] = {}
        """The error of the latest load, for each location where it failed."""

    async def of(self, issuer: Issuer) -> tuple[Key, ...]:
        """Return the issuer's keys, loading them on first use.

        Raises:
            Unavailable: No load has succeeded yet.
        """
        if issuer.jwks not in self._found:
            await self.renew(issuer)
        if issuer.jwks not in self._found:
            raise Unavailable(f"cannot verify token: failed to load the JWKS of issuer {issuer.name!r}")
        return self._found[issuer.jwks][1]

    async def renew(self, issuer: Issuer) -> None:
        """Reload the issuer's keys, at most once per ``AGAIN_MS``. Concurrent callers share one fetch."""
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
        """Return whether the issuer's keys changed since the last call.

        A file is reloaded on every call, and a URL once per ``FRESH_MS``.
        """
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
        # Serialize loads, so that an older result cannot overwrite a newer one.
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
        except (OSError, ValueError) as error:  # The previously loaded keys stay in use.
            if self.problems.get(issuer.jwks) != str(error):
                fields = {"issuer": issuer.name, "location": issuer.jwks, "error": str(error)}
                log.error("failed to load JWKS", extra={"fields": fields})  # noqa: TRY400
            self.problems[issuer.jwks] = str(error)
