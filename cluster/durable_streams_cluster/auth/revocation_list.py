"""One process's copy of the subjects whose tokens are revoked. ``features.revocation`` keeps it up to date."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from durable_streams_cluster.auth.credential_ref import CredentialRef, fingerprint
from durable_streams_cluster.common.errors import Unauthenticated, Unavailable

ALL_SUBJECTS = "*"
"""The key of the cutoff that applies to every subject. It replaces the oldest entries of a full list."""
MAX_CLOCK_SKEW_S = 300
"""Maximum distance from this process's clock to that of a backend, including the time that it has spent on retries."""
LOAD_WAIT_S = 3.0
"""Time for which a request waits for a process that has just started to load the list."""


def revocation_key(subject: str) -> str:
    """Return a subject's key in the list. It has a fixed size, and does not contain the user's name."""
    return fingerprint(subject.encode("utf-8", "surrogatepass"))


class RevocationList:
    """The cutoff time of each subject. A token is revoked if it was issued before the cutoff.

    A cutoff never decreases, so entries may be added repeatedly and in any order.

    Attributes:
        cutoffs: Unix seconds, by ``revocation_key`` or ``ALL_SUBJECTS``.
        is_current: Whether the list is recent enough to accept a token that it does not cover.
        on_change: Callbacks that receive the key of the tokens that may no longer be accepted.
    """

    def __init__(self) -> None:
        self.cutoffs: dict[str, float] = {}
        self.is_current = True
        self.on_change: list[Callable[[str], None]] = []
        self._loaded = asyncio.Event()

    def add(self, key: str, cutoff_s: float) -> None:
        """Revoke the tokens of ``key`` that were issued before ``cutoff_s``."""
        if cutoff_s <= self._cutoff_s(key):
            return
        if key == ALL_SUBJECTS:
            self.cutoffs = {other: other_s for other, other_s in self.cutoffs.items() if other_s > cutoff_s}
        self.cutoffs[key] = cutoff_s
        self._notify(key)

    def mark_current(self) -> None:
        """Record that the list has all revocations up to now."""
        self.is_current = True
        self._loaded.set()

    def mark_outdated(self) -> None:
        """Stop accepting revocable tokens until the next call of :meth:`mark_current`."""
        self.is_current = False
        self._notify(ALL_SUBJECTS)

    async def check(self, credential: CredentialRef, *, allow_outdated: bool) -> None:
        """Raise Unauthenticated if the credential is revoked, or Unavailable if that is unknown.

        ``allow_outdated`` accepts the credential in the second case. Gateways need it to reach the other shards while
        shard 0 is down.
        """
        if not credential.revocation_key:
            return
        if not (allow_outdated or self.is_current or self._loaded.is_set()):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._loaded.wait(), LOAD_WAIT_S)
        if credential.issued_at_s < self._cutoff_s(credential.revocation_key):
            raise Unauthenticated("token has been revoked; use one with a later issue time (iat)", has_credentials=True)
        if not (allow_outdated or self.is_current):
            raise Unavailable("cannot check whether the token is revoked: the list on shard 0 is unreachable")

    def _cutoff_s(self, key: str) -> float:
        return self.cutoffs.get(key) or self.cutoffs.get(ALL_SUBJECTS, 0.0)

    def _notify(self, key: str) -> None:
        for callback in self.on_change:
            callback(key)
