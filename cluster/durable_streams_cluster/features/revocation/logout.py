"""Logout, which revokes the tokens from before the call, and none that are issued after it has returned.

Most issuers round ``iat`` down to whole seconds, so old and new tokens from the same second look alike. The cutoff is
therefore the start of the next second, and the call returns only when that second has begun.
"""

import asyncio
import math

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.auth.revocation_list import MAX_CLOCK_SKEW_S
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.features.revocation.store import RevocationStore

CLOCK_MARGIN_S = 0.25
"""Tolerated offset, in either direction, of an issuer's clock about which nothing is known."""
MAX_WAIT_S = LEEWAY_S + 1 + 2 * CLOCK_MARGIN_S
"""Limit on the wait for the cutoff. It suffices if all clocks agree within ``LEEWAY_S``."""


class LogoutService:
    """The operation behind the HTTP route and the RPC."""

    def __init__(self, store: RevocationStore, auth: Authenticator | None, clock: Clock) -> None:
        self._store = store
        self._auth = auth
        self._clock = clock

    async def log_out(self, subject: str, caller_time_s: float | None) -> None:
        """Durably revoke the tokens that any issuer has issued for a subject so far.

        Args:
            subject: The ``sub`` claim of the tokens.
            caller_time_s: The Unix time of the call by the clock that mints tokens, if the caller has sent it.

        Raises:
            BadRequest: The subject is empty, or the time is implausible. Also raised, after the revocation, if a
                static token or a certificate with that name remains valid.
            ClusterError: The list is full (``Overloaded``), a split is in progress, or the write failed.
        """
        if not subject:
            raise BadRequest("subject", "must not be empty; a token without a subject cannot be revoked")
        times_s = self._estimate_issuer_times(caller_time_s)
        cutoff_s = math.floor(max(times_s) + CLOCK_MARGIN_S) + 1
        # Wait before the write. A caller that revokes its own token would otherwise be aborted during the wait.
        await asyncio.sleep(min(cutoff_s + CLOCK_MARGIN_S - min(times_s), MAX_WAIT_S))
        await self._store.revoke(subject, float(cutoff_s))
        # Check this last, so that a user cannot evade logout by choosing such a name.
        if self._auth is not None and self._auth.is_irrevocable(subject):
            raise BadRequest(
                "subject",
                "also names a static token or a certificate, which remains valid; "
                "to revoke it, change the auth file. The subject's other tokens were revoked",
            )

    def _estimate_issuer_times(self, caller_time_s: float | None) -> list[float]:
        """Return the Unix times that the clocks of the issuers may show now."""
        now_s = self._clock.wall_ms() / 1000
        times_s = [now_s]
        if self._auth is not None and self._auth.latest_issued_at_s > now_s:
            times_s.append(self._auth.latest_issued_at_s)
        if caller_time_s is None:
            return times_s
        if not abs(caller_time_s - now_s) <= MAX_CLOCK_SKEW_S:  # The negation also rejects NaN.
            rule = f"must be within {MAX_CLOCK_SKEW_S} seconds of the server's Unix time, {now_s:.0f}; check the clocks"
            raise BadRequest("issued_before", rule)
        if self._auth is not None and self._auth.has_external_issuer:
            return [*times_s, caller_time_s]
        return [caller_time_s]
