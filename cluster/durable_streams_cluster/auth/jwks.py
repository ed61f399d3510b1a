"""Cache of the public keys (JWKS) of external issuers, loaded on demand and refreshed periodically."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from durable_streams_cluster.auth.jwt_verifier import NoSigningKeyError, PublicKey, parse_jwks
from durable_streams_cluster.auth.policy import Issuer, is_url
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unavailable

MIN_REFRESH_INTERVAL_MS = 10_000
"""Minimum interval between fetches, so that tokens with unknown key IDs cannot flood an issuer."""
MAX_AGE_MS = 300_000
"""Age at which a JWKS from a URL is fetched again. A revoked key stays trusted for this long."""
MAX_STALE_MS = 3_600_000
"""Age at which keys that cannot be reloaded are dropped.

It outlasts a short outage of the issuer, and bounds how long an attacker who blocks fetches can use a revoked key.
"""
MAX_WAITERS = 1000
"""Maximum number of requests that wait for a fetch. Anyone can send a token that waits, and each holds a permit."""

log = logging.getLogger(__name__)

JwksLoader = Callable[[str], Awaitable[bytes]]
"""Returns the contents of a URL or file. Raises OSError or ValueError."""


class JwksCache:
    """The public keys of all issuers. The cache outlives policy reloads."""

    def __init__(self, loader: JwksLoader, clock: Clock) -> None:
        self._loader = loader
        self._clock = clock
        self._cache: dict[str, tuple[bytes, tuple[PublicKey, ...]]] = {}
        """The raw document and its parsed keys, by JWKS location."""
        self._changed: set[str] = set()
        """Locations whose keys changed since the last ``poll``, including changes that a request's fetch discovered."""
        self._last_fetch_ms: dict[str, int] = {}
        self._last_success_ms: dict[str, int] = {}
        self._fetches: dict[str, asyncio.Task[None]] = {}
        self._waiters = 0
        self._locks: dict[str, asyncio.Lock] = {}
        self.errors: dict[str, str] = {}
        """The error of the latest load, for each location where it failed."""

    async def get(self, issuer: Issuer) -> tuple[PublicKey, ...]:
        """Return the issuer's keys, loading them on first use.

        Raises:
            Unavailable: No load has succeeded yet, or none within ``MAX_STALE_MS``.
        """
        if issuer.jwks not in self._cache:
            await self.refresh(issuer)
        if issuer.jwks not in self._cache:
            raise Unavailable(f"cannot verify token: failed to load the JWKS of issuer {issuer.name!r}")
        return self._cache[issuer.jwks][1]

    async def refresh(self, issuer: Issuer) -> None:
        """Reload the issuer's keys, at most once per ``MIN_REFRESH_INTERVAL_MS``.

        Concurrent callers share one fetch.

        Raises:
            Unavailable: Too many requests are waiting for a fetch.
        """
        if self._waiters >= MAX_WAITERS:
            raise Unavailable(f"cannot verify token: too many requests are waiting for the JWKS of {issuer.name!r}")
        self._waiters += 1
        try:
            await self._refresh(issuer)
        finally:
            self._waiters -= 1

    async def _refresh(self, issuer: Issuer) -> None:
        location = issuer.jwks
        fetch = self._fetches.get(location)
        if fetch is None:
            now_ms = self._clock.monotonic_ms()
            if now_ms - self._last_fetch_ms.get(location, now_ms - MIN_REFRESH_INTERVAL_MS) < MIN_REFRESH_INTERVAL_MS:
                return
            self._last_fetch_ms[location] = now_ms
            fetch = self._fetches[location] = asyncio.ensure_future(self._load_serialized(issuer))
            fetch.add_done_callback(lambda _: self._fetches.pop(location))
        await asyncio.shield(fetch)

    async def poll(self, issuer: Issuer) -> bool:
        """Return whether the issuer's keys changed since the last call.

        A file is reloaded on every call. A URL is reloaded after ``MAX_AGE_MS``, and retried until that succeeds.
        """
        location = issuer.jwks
        if location in self._cache and not is_url(location):
            await self._load_serialized(issuer)
        elif location in self._cache and self._age_ms(location) >= MAX_AGE_MS:
            await self._refresh(issuer)
        changed = location in self._changed
        self._changed.discard(location)
        return changed

    def _age_ms(self, location: str) -> int:
        return self._clock.monotonic_ms() - self._last_success_ms[location]

    async def _load_serialized(self, issuer: Issuer) -> None:
        # Serialize loads, so that an older result cannot overwrite a newer one.
        async with self._locks.setdefault(issuer.jwks, asyncio.Lock()):
            await self._load(issuer)

    async def _load(self, issuer: Issuer) -> None:
        try:
            text = await self._loader(issuer.jwks)
            previous = self._cache.get(issuer.jwks)
            loaded = (text, parse_jwks(text, issuer.algorithms))
            if previous is not None and previous[0] != text:
                self._changed.add(issuer.jwks)
            self._cache[issuer.jwks] = loaded
            self._last_success_ms[issuer.jwks] = self._clock.monotonic_ms()
            self.errors.pop(issuer.jwks, None)
        except (OSError, ValueError) as error:
            # The previous keys stay in use for a while, unless the issuer has withdrawn all of them.
            if issuer.jwks in self._cache and (
                isinstance(error, NoSigningKeyError) or self._age_ms(issuer.jwks) >= MAX_STALE_MS
            ):
                del self._cache[issuer.jwks]
                self._changed.add(issuer.jwks)
            if self.errors.get(issuer.jwks) != str(error):
                fields = {"issuer": issuer.name, "location": issuer.jwks, "error": str(error)}
                log.error("failed to load JWKS", extra={"fields": fields})  # noqa: TRY400
            self.errors[issuer.jwks] = str(error)
