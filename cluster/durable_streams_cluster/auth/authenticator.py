"""Authentication: resolves request credentials to a principal.

Results are cached until the token expires or the policy changes.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import NamedTuple

from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.jwt_verifier import Believed, Rejected, UnknownKey, issuer_of, verify
from durable_streams_cluster.auth.policy import Issuer, Known, Policy
from durable_streams_cluster.auth.principal import NEVER, Counted, Era, Principal
from durable_streams_cluster.auth.rate_limit import Bounds, Usage
from durable_streams_cluster.auth.scopes import Grants
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unauthenticated
from durable_streams_cluster.telemetry.metrics import Metric, counter

SPREAD_S = 3.0
"""Interval over which live readers are disconnected after a policy change, to spread out their reconnects.

It is short enough for a change to take effect everywhere within five seconds.
"""
REMEMBERED = 10_000
"""Size of the principal cache. An evicted principal is authenticated again, which takes about 100 µs."""

MOST_SUBJECT = 255
"""Maximum length of a subject, in characters (OpenID Connect Core, section 2)."""


class Shown(NamedTuple):
    """The credentials presented with a request."""

    token: str | None = None
    names: tuple[str, ...] = ()
    """The names in the client certificate, already verified by the TLS handshake."""


class Guard:
    """Authenticates the requests to a node or gateway against the current policy."""

    def __init__(self, policy: Policy, keys: Keys, clock: Clock) -> None:
        self._policy = policy
        self._keys = keys
        self._clock = clock
        self._era = Era()
        self._principals: dict[Shown, Principal] = {}
        self._usages: dict[str, Usage] = {}
        self.counted: defaultdict[str, Counted] = defaultdict(Counted)
        """Usage counters by policy entry. Entries are named and few, so they are safe as metric labels."""
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when previously authenticated principals may have lost access."""

    def adopt(self, policy: Policy) -> None:
        """Replace the policy. The new one also applies to principals that are already authenticated."""
        self._policy = policy
        self.judge_again()

    @property
    def bounds_storage(self) -> bool:
        """Whether the policy sets any storage quota."""
        return self._policy.bounds_storage

    def bounds_of(self, owner: str) -> Bounds:
        """Return the limits that apply to the owner of a stream."""
        return self._policy.bounds_of(owner)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield usage counters, labelled with the name of the auth-file entry."""
        requests = {name: each.requests for name, each in self.counted.items()}
        yield counter("principal_requests", "Authenticated requests, by auth-file entry.", requests, "principal")
        appended = {name: each.appended for name, each in self.counted.items()}
        yield counter(
            "principal_append_bytes", "Bytes of attempted appends, by auth-file entry.", appended, "principal"
        )

    def judge_again(self) -> None:
        """Invalidate all authenticated principals, so that each has to authenticate again."""
        self._era.over, self._era = True, Era()
        self._principals.clear()
        for changed in self.on_change:
            changed()

    def known(self, shown: Shown) -> Principal | None:
        """Return the cached principal for these credentials, if it is still valid."""
        principal = self._principals.get(shown)
        return principal if principal is not None and principal.holds(self._clock.wall_ms()) else None

    async def identify(self, shown: Shown) -> Principal:
        """Authenticate the credentials and return their principal.

        Raises:
            Unauthenticated: The credentials are missing or invalid.
            Unavailable: The JWKS of the token's issuer cannot be loaded.
        """
        principal = self.known(shown)
        if principal is not None:
            return principal
        era = self._era
        try:
            principal = await self._of_token(shown.token) if shown.token is not None else self._of_names(shown.names)
        except Rejected as why:
            raise Unauthenticated(str(why), shown=True) from None
        if era.over:
            return await self.identify(shown)  # The policy or keys changed during a JWKS fetch.
        if len(self._principals) >= REMEMBERED:
            self._principals.clear()
        self._principals[shown] = principal
        return principal

    def _of_names(self, names: tuple[str, ...]) -> Principal:
        known = next((self._policy.certificates[name] for name in names if name in self._policy.certificates), None)
        if known is not None:
            return self._principal(known)
        if self._policy.anonymous is None:
            raise Unauthenticated("authentication required: no token was sent", shown=False)
        return self._principal(self._policy.anonymous, anonymous=True)

    async def _of_token(self, token: str) -> Principal:
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        known = self._policy.tokens.get(digest)
        if known is not None:
            return self._principal(known)
        issuer = self._policy.issuers.get(issuer_of(token))
        if issuer is None:
            raise Rejected("token issuer is not trusted")
        believed = await self._believed(token, issuer)
        name = f"{issuer.name} {_called(believed.subject) or digest.hex()[:16]}"
        usage = self._usage(name, issuer.bounds, believed.grants)
        return Principal(believed.grants, self._era, self.counted[issuer.name], believed.until_ms, usage, name=name)

    async def _believed(self, token: str, issuer: Issuer) -> Believed:
        if issuer.secrets:
            return verify(token, issuer, (), self._clock.wall_ms())
        try:
            return verify(token, issuer, await self._keys.of(issuer), self._clock.wall_ms())
        except UnknownKey:
            await self._keys.renew(issuer)
            return verify(token, issuer, await self._keys.of(issuer), self._clock.wall_ms())

    def _principal(self, known: Known, *, anonymous: bool = False) -> Principal:
        name, grants = known.name, known.grants
        usage = self._usage(name, known.bounds, grants)
        return Principal(grants, self._era, self.counted[name], NEVER, usage, name=name, anonymous=anonymous)

    def _usage(self, name: str, bounds: Bounds, grants: Grants) -> Usage | None:
        """Return the principal's rate limiter, which all of its tokens share, or None if it is not limited."""
        if not bounds.of_traffic or grants.is_gateway:
            return None
        usage = self._usages.get(name)
        if usage is None or usage.bounds != bounds:
            if len(self._usages) >= REMEMBERED:
                self._usages = {each: used for each, used in self._usages.items() if used.live_reads}
            usage = self._usages[name] = Usage(bounds, self._clock.steady_ms())
        return usage


def _called(subject: str) -> str:
    """Return the subject in a form that fits an owner name, which is stored with each stream.

    A subject that is too long or not printable is replaced by its SHA-256 digest.
    """
    if len(subject) <= MOST_SUBJECT and subject.isprintable():
        return subject
    return sha256(subject.encode("utf-8", "surrogatepass")).hexdigest()
