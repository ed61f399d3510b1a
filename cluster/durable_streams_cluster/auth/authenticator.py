"""Authentication: resolves request credentials to a principal.

Results are cached until the token expires, the policy changes or tokens of the same subject are revoked.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from durable_streams_cluster.auth.credential_ref import CredentialRef, fingerprint
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.jwt_verifier import (
    LEEWAY_S,
    InvalidTokenError,
    UnknownKeyError,
    VerifiedClaims,
    unverified_issuer,
    verify,
)
from durable_streams_cluster.auth.policy import BUILTIN_ISSUER, Issuer, Policy, PolicyEntry
from durable_streams_cluster.auth.principal import NO_EXPIRY, PolicyEpoch, Principal, UsageCounters
from durable_streams_cluster.auth.rate_limit import PrincipalLimits, RateLimiter
from durable_streams_cluster.auth.revocation import RevocationMonitor
from durable_streams_cluster.auth.revocation_list import ALL_SUBJECTS, MAX_CLOCK_SKEW_S, RevocationList, revocation_key
from durable_streams_cluster.auth.scopes import Scopes
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unauthenticated
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage, fullest
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.scopes import GATEWAY_SUBJECT, OPERATOR_SUBJECT

MAX_CACHE_BYTES = 32 * MIB
"""Maximum memory of the principal cache, which holds about 7,500 tokens with one scope each.

An evicted principal is authenticated again, which takes about 100 µs.
"""
PRINCIPAL_BYTES = 3500
"""The memory of a cached principal and its rate limiter, excluding its token and scopes."""

MAX_SUBJECT_LENGTH = 255
"""Maximum length of a subject, in characters (OpenID Connect Core, section 2)."""


class Credentials(NamedTuple):
    """The credentials presented with a request."""

    token: str | None = None
    certificate_names: tuple[str, ...] = ()
    """The names in the client certificate, already verified by the TLS handshake."""


_CacheKey = Credentials | CredentialRef | tuple[Principal, str]


class Authenticator:
    """Authenticates the requests to a node or gateway against the current policy."""

    def __init__(self, policy: Policy, jwks: JwksCache, clock: Clock, supervisor: Supervisor) -> None:
        self._policy = policy
        self._jwks = jwks
        self._clock = clock
        self._epoch = PolicyEpoch()
        self._subject_epochs = WeakValueDictionary[str, PolicyEpoch]()
        """The epochs of revocable tokens, by revocation key, so that a logout invalidates no other principal."""
        self._principals: dict[_CacheKey, Principal] = {}
        self._cached_bytes = 0
        self._rate_limiters = WeakValueDictionary[str, RateLimiter]()
        """The rate limiters that a principal or ``_depleted_limiters`` still refers to, by principal name."""
        self._depleted_limiters: list[RateLimiter] = []
        self.revocations = RevocationMonitor(self.resolve, supervisor)
        self.revocation_list = RevocationList()
        self.revocation_list.on_change += [self._end_subject_epochs, self.revocations.on_tokens_revoked]
        self.latest_issued_at_s = 0.0
        """The latest ``iat`` claim of a revocable token. It reveals an issuer whose clock is ahead."""
        self.counters: defaultdict[str, UsageCounters] = defaultdict(UsageCounters)
        """Usage counters by policy entry. There are few entries, so their names are safe as metric labels."""
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when previously authenticated principals may have lost access."""

    def set_policy(self, policy: Policy) -> None:
        """Replace the policy. The new one also applies to principals that are already authenticated."""
        self._policy = policy
        self.invalidate_principals()

    @property
    def accepts_jwts(self) -> bool:
        """Whether the policy has a signing key or an external issuer."""
        return bool(self._policy.issuers)

    @property
    def has_external_issuer(self) -> bool:
        """Whether the policy accepts JWTs other than minted tokens."""
        return any(name != BUILTIN_ISSUER for name in self._policy.issuers)

    def is_irrevocable(self, name: str) -> bool:
        """Return whether a static token or a certificate has this name. The revocation list does not apply to them."""
        entries = (*self._policy.tokens.values(), *self._policy.certificates.values())
        return any(entry.name in (name, f"token {name}", f"certificate {name}") for entry in entries)

    @property
    def has_owner_quotas(self) -> bool:
        """Whether the policy sets any quota on streams or stored bytes."""
        return self._policy.has_owner_quotas

    def find_tenant(self, path: str) -> str | None:
        """Return the owner name of the tenant that owns a new stream at ``path``, or None if its creator owns it."""
        return self._policy.find_tenant(path)

    def limits_for(self, owner: str) -> PrincipalLimits:
        """Return the limits that apply to the owner of a stream."""
        return self._policy.limits_for(owner)

    def register_limits(self, registry: LimitRegistry) -> None:
        """Register the limits per principal. Each reports the principal that is closest to it."""
        for limit in (Limit.REQUEST_RATE, Limit.APPEND_RATE, Limit.LIVE_READS):
            registry.register(limit, partial(self._measure, limit))

    def _measure(self, limit: Limit) -> Usage:
        now_ms = self._clock.monotonic_ms()
        idle = RateLimiter(self._policy.default_limits, now_ms)  # It reports the capacity while no principal is active.
        return fullest(limiter.measure(limit, now_ms) for limiter in (idle, *self._rate_limiters.values()))

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the size of the revocation list, and usage counters by auth-file entry."""
        yield gauge("revoked_subjects", "Entries in the token revocation list.", len(self.revocation_list.cutoffs))
        requests = {name: counters.requests for name, counters in self.counters.items()}
        yield counter("principal_requests", "Authenticated requests, by auth-file entry.", requests, "principal")
        append_bytes = {name: counters.append_bytes for name, counters in self.counters.items()}
        yield counter(
            "principal_append_bytes", "Bytes of attempted appends, by auth-file entry.", append_bytes, "principal"
        )

    def invalidate_principals(self) -> None:
        """Invalidate all authenticated principals, so that each has to authenticate again."""
        self._epoch.has_ended = True
        self._epoch = PolicyEpoch()
        self._end_subject_epochs(ALL_SUBJECTS)
        self._clear_cache()
        self.revocations.on_policy_change()
        for callback in self.on_change:
            callback()

    def _end_subject_epochs(self, key: str) -> None:
        for affected in list(self._subject_epochs) if key == ALL_SUBJECTS else [key]:
            if (epoch := self._subject_epochs.pop(affected, None)) is not None:
                epoch.has_ended = True

    def cached_principal(self, credentials: Credentials) -> Principal | None:
        """Return the cached principal for these credentials, if it is still valid."""
        principal = self._principals.get(credentials)
        return principal if principal is not None and principal.is_valid(self._clock.wall_ms()) else None

    async def authenticate(self, credentials: Credentials) -> Principal:
        """Authenticate the credentials and return their principal.

        Raises:
            Unauthenticated: The credentials are missing or invalid.
            Unavailable: The JWKS of the token's issuer, or the revocation list, cannot be loaded.
        """
        principal = self.cached_principal(credentials)
        if principal is not None:
            return principal
        epoch = self._epoch
        try:
            principal = (
                await self._authenticate_token(credentials.token)
                if credentials.token is not None
                else self._authenticate_certificate(credentials.certificate_names)
            )
        except InvalidTokenError as error:
            raise Unauthenticated(str(error), has_credentials=True) from None
        if epoch.has_ended:
            return await self.authenticate(credentials)  # The policy or keys changed during a JWKS fetch.
        return self._cache(credentials, principal)

    def delegate(self, backend: Principal, user: str) -> Principal:
        """Return the principal of a backend's user, or the backend itself if it is not trusted to name users."""
        if backend.is_anonymous or not backend.scopes.may_delegate:
            return backend
        if (principal := self._principals.get((backend, user))) is not None:
            return principal
        principal = backend.for_user(user)
        if backend.rate_limiter is not None:
            assert principal.name is not None
            principal.rate_limiter = self._get_rate_limiter(principal.name, backend.rate_limiter.limits, backend.scopes)
        return self._cache((backend, user), principal)  # The cache keeps the rate limiter alive between requests.

    async def resolve(self, credential: CredentialRef) -> Principal:
        """Return the principal that a previously authenticated credential has under the current policy.

        Expiry is not revocation, so the result never expires. Its scopes may have been reduced, and the caller must
        check them again. It is valid until it ``is_stale``.

        Raises:
            Unauthenticated: The credential is revoked, or its entry, issuer, audience or signing key was removed.
            Unavailable: The JWKS of the credential's issuer, or the revocation list, cannot be loaded.
        """
        principal = self._principals.get(credential)
        if principal is not None and not principal.is_stale:
            return principal
        epoch = self._epoch
        entry = self._policy.entries.get(credential)
        principal = self._make_principal(entry) if entry is not None else await self._resolve_jwt(credential)
        if epoch.has_ended:
            return await self.resolve(credential)  # The policy or keys changed during a JWKS fetch.
        if principal is None:
            raise Unauthenticated("the credential has been revoked", has_credentials=True)
        return self._cache(credential, principal)

    async def _resolve_jwt(self, credential: CredentialRef) -> Principal | None:
        issuer = self._policy.issuers.get(credential.principal.partition(" ")[0])
        if issuer is None or (issuer.audience and set(issuer.audience).isdisjoint(credential.audiences)):
            return None
        if not await self._trusts_key(issuer, credential.fingerprint):
            return None
        claimed = credential.claimed_scopes if credential.claim == issuer.claim else ()
        try:
            scopes = issuer.scopes_for(credential.subject, claimed)
        except ValueError:
            return None
        await self.revocation_list.check(credential, allow_outdated=scopes.is_gateway)
        return self._make_jwt_principal(issuer, credential, scopes, NO_EXPIRY)

    async def _trusts_key(self, issuer: Issuer, key_fingerprint: str) -> bool:
        if issuer.secrets:
            return key_fingerprint in map(fingerprint, issuer.secrets)
        if all(key.fingerprint != key_fingerprint for key in await self._jwks.get(issuer)):
            await self._jwks.refresh(issuer)  # Another node may have seen a new key first.
        keys = await self._jwks.get(issuer)
        return any(key.fingerprint == key_fingerprint and key.algorithm in issuer.algorithms for key in keys)

    def _cache(self, key: _CacheKey, principal: Principal) -> Principal:
        size = _estimate_entry_bytes(key, principal)
        if self._cached_bytes + size > MAX_CACHE_BYTES:
            self._clear_cache()
        self._cached_bytes += size
        self._principals[key] = principal
        return principal

    def _clear_cache(self) -> None:
        # Keep a limiter until it has refilled. Otherwise its principal could shed a debt by flooding the cache.
        now_ms = self._clock.monotonic_ms()
        self._depleted_limiters = [limiter for limiter in self._rate_limiters.values() if not limiter.is_full(now_ms)]
        self._principals.clear()
        self._cached_bytes = 0

    def _authenticate_certificate(self, names: tuple[str, ...]) -> Principal:
        entry = next((self._policy.certificates[name] for name in names if name in self._policy.certificates), None)
        if entry is not None:
            return self._make_principal(entry)
        if self._policy.anonymous is None:
            raise Unauthenticated("authentication required: no token was sent", has_credentials=False)
        return self._make_principal(self._policy.anonymous)

    async def _authenticate_token(self, token: str) -> Principal:
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        entry = self._policy.tokens.get(digest)
        if entry is not None:
            return self._make_principal(entry)
        issuer = self._policy.issuers.get(unverified_issuer(token))
        if issuer is None:
            raise InvalidTokenError("token issuer is not trusted")
        claims = await self._verify_jwt(token, issuer)
        name = f"{issuer.name} {_normalize_subject(claims.subject) or digest.hex()[:16]}"
        credential = CredentialRef(
            name, claims.key_fingerprint, claims.subject, claims.audiences, issuer.claim, claims.claimed_scopes
        )
        if _is_revocable(issuer, claims):
            key = revocation_key(claims.subject)
            credential = replace(credential, revocation_key=key, issued_at_s=claims.issued_at_s)
            self._record_issue_time(issuer, claims.issued_at_s)
            await self.revocation_list.check(credential, allow_outdated=claims.scopes.is_gateway)
        return self._make_jwt_principal(issuer, credential, claims.scopes, claims.expires_at_ms)

    def _record_issue_time(self, issuer: Issuer, issued_at_s: float) -> None:
        """Track the latest issue time. Raise InvalidTokenError if it is so late that a logout would miss the token."""
        max_skew_s = MAX_CLOCK_SKEW_S if issuer.name == BUILTIN_ISSUER else LEEWAY_S
        if issued_at_s > self._clock.wall_ms() / 1000 + max_skew_s:
            raise InvalidTokenError(f"token issue time (iat) is over {max_skew_s} s in the future; check the clocks")
        self.latest_issued_at_s = max(self.latest_issued_at_s, issued_at_s)

    def _make_jwt_principal(
        self, issuer: Issuer, credential: CredentialRef, scopes: Scopes, expires_at_ms: float
    ) -> Principal:
        name = credential.principal
        counters = self.counters[issuer.name]
        limiter = self._get_rate_limiter(name, issuer.limits, scopes)
        key = credential.revocation_key
        epoch = self._subject_epochs.setdefault(key, PolicyEpoch()) if key else self._epoch
        return Principal(scopes, epoch, counters, expires_at_ms, limiter, name=name, credential=credential)

    async def _verify_jwt(self, token: str, issuer: Issuer) -> VerifiedClaims:
        if issuer.secrets:
            return verify(token, issuer, (), self._clock.wall_ms())
        try:
            return verify(token, issuer, await self._jwks.get(issuer), self._clock.wall_ms())
        except UnknownKeyError:
            await self._jwks.refresh(issuer)
            return verify(token, issuer, await self._jwks.get(issuer), self._clock.wall_ms())

    def _make_principal(self, entry: PolicyEntry) -> Principal:
        name = entry.name
        scopes = entry.scopes
        limiter = self._get_rate_limiter(name, entry.limits, scopes)
        return Principal(
            scopes, self._epoch, self.counters[name], NO_EXPIRY, limiter, name=name, credential=entry.credential
        )

    def _get_rate_limiter(self, name: str, limits: PrincipalLimits, scopes: Scopes) -> RateLimiter | None:
        """Return the principal's rate limiter, which all of its tokens share, or None if it is not limited."""
        if not limits.has_traffic_limit or scopes.is_gateway:
            return None
        limiter = self._rate_limiters.get(name)
        if limiter is None or limiter.limits != limits:
            limiter = self._rate_limiters[name] = RateLimiter(limits, self._clock.monotonic_ms())
        return limiter


def _estimate_entry_bytes(key: _CacheKey, principal: Principal) -> int:
    """Return the approximate memory of an entry of the principal cache."""
    size = PRINCIPAL_BYTES
    if isinstance(key, Credentials) and key.token is not None:
        size += len(key.token)
    if not principal.is_delegated:  # The users of a backend share its scopes.
        size += principal.scopes.estimate_memory()
    return size


def _is_revocable(issuer: Issuer, claims: VerifiedClaims) -> bool:
    """Return whether the revocation list applies to a token.

    The tokens that gateways and the operator's commands mint for themselves must work while the list is unreachable,
    and after a user with the same name has logged out.
    """
    is_operator = claims.scopes.is_admin and claims.subject == OPERATOR_SUBJECT
    is_gateway = claims.scopes.is_gateway and claims.subject == GATEWAY_SUBJECT
    if issuer.name == BUILTIN_ISSUER and (is_operator or is_gateway):
        return False
    return bool(claims.subject)


def _normalize_subject(subject: str) -> str:
    """Return the subject in a form that fits an owner name, which is stored with each stream.

    A subject that is too long or not printable is replaced by its SHA-256 digest.
    """
    if len(subject) <= MAX_SUBJECT_LENGTH and subject.isprintable():
        return subject
    return sha256(subject.encode("utf-8", "surrogatepass")).hexdigest()
