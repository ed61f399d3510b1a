"""Who asks: identified by what came with a request, remembered until that ends or the policy changes."""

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
"""When all who read have to come again, they do so within that time: a change holds everywhere within five seconds."""
REMEMBERED = 10_000
"""Principals. Whoever is forgotten is judged anew, which takes some 100 µs."""

MOST_SUBJECT = 255
"""Characters (OpenID Connect Core, section 2)."""


class Shown(NamedTuple):
    """What came with a request."""

    token: str | None = None
    names: tuple[str, ...] = ()
    """Of the client's certificate, which its connection has proven."""


class Guard:
    """Of one node or gateway."""

    def __init__(self, policy: Policy, keys: Keys, clock: Clock) -> None:
        self._policy = policy
        self._keys = keys
        self._clock = clock
        self._era = Era()
        self._principals: dict[Shown, Principal] = {}
        self._usages: dict[str, Usage] = {}
        self.counted: defaultdict[str, Counted] = defaultdict(Counted)
        """By entry of the policy: who that is has a name, and there are few."""
        self.on_change: list[Callable[[], None]] = []
        """Called when who was let in before may not be any more."""

    def adopt(self, policy: Policy) -> None:
        """Judge by this one from now on, also those who are here."""
        self._policy = policy
        self.judge_again()

    @property
    def bounds_storage(self) -> bool:
        """See ``Policy``."""
        return self._policy.bounds_storage

    def bounds_of(self, owner: str) -> Bounds:
        """See ``Policy``."""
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
        """Believe nobody any more because of what was found before."""
        self._era.over, self._era = True, Era()
        self._principals.clear()
        for changed in self.on_change:
            changed()

    def known(self, shown: Shown) -> Principal | None:
        """Who that is, if it was found out before and still holds."""
        principal = self._principals.get(shown)
        return principal if principal is not None and principal.holds(self._clock.wall_ms()) else None

    async def identify(self, shown: Shown) -> Principal:
        """Who that is. Raises Unauthenticated; Unavailable: an issuer's keys cannot be had."""
        principal = self.known(shown)
        if principal is not None:
            return principal
        era = self._era
        try:
            principal = await self._of_token(shown.token) if shown.token is not None else self._of_names(shown.names)
        except Rejected as why:
            raise Unauthenticated(str(why), shown=True) from None
        if era.over:
            return await self.identify(shown)  # It changed while an issuer was asked for its keys.
        if len(self._principals) >= REMEMBERED:
            self._principals.clear()
        self._principals[shown] = principal
        return principal

    def _of_names(self, names: tuple[str, ...]) -> Principal:
        known = next((self._policy.certificates[name] for name in names if name in self._policy.certificates), None)
        if known is not None:
            return self._principal(known)
        if self._policy.anonymous is None:
            raise Unauthenticated("this takes a token, and none was sent", shown=False)
        return self._principal(self._policy.anonymous, anonymous=True)

    async def _of_token(self, token: str) -> Principal:
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        known = self._policy.tokens.get(digest)
        if known is not None:
            return self._principal(known)
        issuer = self._policy.issuers.get(issuer_of(token))
        if issuer is None:
            raise Rejected("the token's issuer is not believed here")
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
        """The same for whoever comes again, with another token perhaps."""
        if not bounds.of_traffic or grants.is_gateway:
            return None
        usage = self._usages.get(name)
        if usage is None or usage.bounds != bounds:
            if len(self._usages) >= REMEMBERED:
                self._usages = {each: used for each, used in self._usages.items() if used.live_reads}
            usage = self._usages[name] = Usage(bounds, self._clock.steady_ms())
        return usage


def _called(subject: str) -> str:
    """A subject as part of a name that is kept with each stream: one that is long, or is no text, by its SHA-256."""
    if len(subject) <= MOST_SUBJECT and subject.isprintable():
        return subject
    return sha256(subject.encode("utf-8", "surrogatepass")).hexdigest()
