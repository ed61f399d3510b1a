"""The access policy: parsing and validation of the file named by the ``auth-file`` setting.

Example::

    [signing]                       # Keys for `durable-streams token mint`.
    keys = ["..."]                  # The first key signs; all of them verify.

    [anonymous]                     # Requests without credentials.
    allow = ["read:public/"]

    [[token]]                       # A static token, identified by its SHA-256 digest.
    name = "billing"
    sha256 = "..."
    allow = ["read+append:billing/"]

    [[issuer]]                      # JWTs from an external issuer.
    issuer = "https://login.example.com/"
    audience = "streams"
    algorithms = ["RS256"]
    jwks = "https://login.example.com/.well-known/jwks.json"
    allow = ["all:users/{sub}/"]

    [[certificate]]                 # A client certificate; requires tls.client-ca.
    name = "worker.example.com"
    allow = ["append:jobs/"]

    [limits]                        # Per-principal defaults, for entries without their own limits.
    requests-per-second = 1000

    [tenants]                       # Streams under tenants/NAME/ belong to the tenant NAME.
    stored-bytes = "1GiB"           # The quota of each tenant.
    overrides.acme = { stored-bytes = "50GiB" }
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Literal, get_args
from urllib.parse import quote, urlsplit

import msgspec
from msgspec import Meta

from durable_streams_cluster.auth.credential_ref import ANONYMOUS, PROXY_SECRET_CREDENTIAL, CredentialRef, fingerprint
from durable_streams_cluster.auth.rate_limit import PrincipalLimits
from durable_streams_cluster.auth.scopes import PROXY, Scopes
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.config.schema import Address
from durable_streams_common.parsing import parse_size

AsymmetricAlgorithm = Literal["RS256", "ES256", "EdDSA"]
"""Public-key algorithms that an external issuer may use.

An issuer has either ``jwks`` or ``secret``, never both, so that a public key cannot be used as an HMAC secret (RFC
8725, section 2.1).
"""
STANDARD_AUDIENCE_CLAIM = "aud"
SYMMETRIC_ALGORITHM = "HS256"
MIN_KEY_BYTES = 32
"""Minimum length of an HMAC secret (RFC 7518, section 3.2)."""
BUILTIN_ISSUER = "durable-streams"
"""The ``iss`` claim of tokens that are signed with the keys in ``[signing]``."""
SUBJECT_PLACEHOLDER = "{sub}"
DOT_SEGMENTS = frozenset((".", ".."))
"""Subjects that an identity provider may allow, but that would mean path traversal in a scope."""
RESERVED_ROOT_SEGMENTS = frozenset((RESERVED_PREFIX.strip("/"), "yjs", "tenants"))
"""Subjects that are forbidden as the first path segment. Full access to ``__ds/`` makes a principal a gateway."""
MAX_SIGNING_KEYS = 16
TENANT = "tenant"
"""The first word of a tenant's owner name. No principal's name starts with this word."""

# The second form is a document of the Yjs service "tenants".
_TENANT_PATH = re.compile(f"(?:tenants|{RESERVED_PREFIX}yjs/tenants)/([^/]+)/")

# The decoder quotes keys and values in its errors. One that is long enough may be a secret in the wrong place.
_POSSIBLE_SECRET = re.compile(r"""(?<=unknown field )`.{32,}?`(?= - at |$)|['"].{32,}['"]""", re.DOTALL)

_ScopeList = Annotated[tuple[str, ...], Meta(max_length=1000)]
_Rate = Annotated[float, Meta(gt=0)]
_Count = Annotated[int, Meta(gt=0)]


class _Table(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """Base class of the file's TOML tables."""


class _Quota(_Table, frozen=True, kw_only=True):
    streams: _Count | None = None
    stored_bytes: str | _Count | None = None


class _Limits(_Quota, frozen=True, kw_only=True):
    requests_per_second: _Rate | None = None
    append_bytes_per_second: str | _Count | None = None
    live_reads: _Count | None = None


class _Tenants(_Quota, frozen=True, kw_only=True):
    overrides: dict[Annotated[str, Meta(pattern="^[^/]+$")], _Quota] = msgspec.field(default_factory=dict)


class _Signing(_Table, frozen=True, kw_only=True):
    keys: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_SIGNING_KEYS)]


class _Anonymous(_Table, frozen=True, kw_only=True):
    allow: _ScopeList
    limits: _Limits | None = None


class _Token(_Anonymous, frozen=True, kw_only=True):
    name: Annotated[str, Meta(min_length=1, max_length=200)]
    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class _Certificate(_Anonymous, frozen=True, kw_only=True):
    name: Annotated[str, Meta(min_length=1, max_length=1000)]


class _Issuer(_Table, frozen=True, kw_only=True):
    issuer: Annotated[str, Meta(min_length=1, max_length=1000)]
    audience: str | Annotated[tuple[str, ...], Meta(min_length=1)]
    audience_claim: Annotated[str, Meta(min_length=1)] = STANDARD_AUDIENCE_CLAIM
    algorithms: Annotated[tuple[AsymmetricAlgorithm, ...], Meta(min_length=1)] | None = None
    jwks: str | None = None
    secret: str | None = None
    claim: str | None = None
    allow: _ScopeList = ()
    limits: _Limits | None = None


class _File(_Table, frozen=True, kw_only=True):
    signing: _Signing | None = None
    anonymous: _Anonymous | None = None
    token: tuple[_Token, ...] = ()
    issuer: tuple[_Issuer, ...] = ()
    certificate: tuple[_Certificate, ...] = ()
    limits: _Limits = _Limits()
    tenants: _Tenants | None = None


@dataclass(frozen=True, slots=True)
class PolicyEntry:
    """The policy entry of a static token, a client certificate or the anonymous principal."""

    name: str
    """The principal's name, such as ``token billing``. Its first word is never the name of an issuer."""
    scopes: Scopes
    limits: PrincipalLimits
    credential: CredentialRef


@dataclass(frozen=True, slots=True)
class Issuer:
    """A trusted JWT issuer."""

    name: str
    audience: tuple[str, ...]
    """Every token must name one of these audiences. Empty for the built-in issuer, whose tokens have none."""
    algorithms: tuple[str, ...]
    secrets: tuple[bytes, ...]
    """Accepted HMAC secrets. Empty if the issuer uses the public keys in ``jwks``."""
    jwks: str
    """The URL or file path of the issuer's JWKS."""
    claim: str | None
    """The claim that holds additional scopes, or None if tokens cannot claim scopes."""
    allow: tuple[str, ...]
    """Scopes granted to every token. ``{sub}`` is replaced by the token's subject."""
    limits: PrincipalLimits
    audience_claim: str = STANDARD_AUDIENCE_CLAIM
    """The claim that must name one of ``audience``."""

    def scopes_for(self, subject: str, claimed: Iterable[str]) -> Scopes:
        """Return a token's scopes: ``allow`` with the subject substituted, plus the claimed scopes.

        Raises:
            ValueError: A claimed scope is invalid, or the subject is not a safe path segment.
        """
        templates = [text for text in self.allow if SUBJECT_PLACEHOLDER in text]
        is_invalid = not subject or "/" in subject or subject in DOT_SEGMENTS
        if templates and (
            is_invalid
            or (subject in RESERVED_ROOT_SEGMENTS and any(f":{SUBJECT_PLACEHOLDER}" in text for text in templates))
        ):
            raise ValueError("subject (sub) is not a valid path segment")
        return Scopes([*(text.replace(SUBJECT_PLACEHOLDER, quote(subject, safe="")) for text in self.allow), *claimed])


@dataclass(frozen=True)
class Policy:
    """The validated contents of the auth file."""

    tokens: Mapping[bytes, PolicyEntry]
    """Static tokens, by SHA-256 digest."""
    issuers: Mapping[str, Issuer]
    certificates: Mapping[str, PolicyEntry]
    anonymous: PolicyEntry | None
    default_limits: PrincipalLimits
    """The limits of entries that define none."""
    tenant_quotas: Mapping[str, PrincipalLimits]
    """The quotas of tenants by owner name, with their default under ``TENANT``. Empty without ``[tenants]``."""

    @property
    def signing_key(self) -> str | None:
        """The key that signs newly minted tokens, if one is configured."""
        builtin = self.issuers.get(BUILTIN_ISSUER)
        return builtin.secrets[0].decode() if builtin is not None else None

    @cached_property
    def entries(self) -> Mapping[CredentialRef, PolicyEntry]:
        """The entries of static tokens, certificates, the anonymous principal and the proxy secret, by credential."""
        secret = PROXY_SECRET_CREDENTIAL
        proxy = PolicyEntry(secret.principal, Scopes([PROXY]), self.default_limits, secret)
        entries = (*self.tokens.values(), *self.certificates.values(), self.anonymous, proxy)
        return {entry.credential: entry for entry in entries if entry is not None}

    @cached_property
    def _limits_by_name(self) -> Mapping[str, PrincipalLimits]:
        """Limits by owner name. Those of JWT principals, and the default of tenants, are under its first word."""
        static = {entry.name: entry.limits for entry in self.entries.values()}
        issuers = {name: entry.limits for name, entry in self.issuers.items()}
        return {**static, **issuers, **self.tenant_quotas}

    @cached_property
    def has_owner_quotas(self) -> bool:
        """Whether any entry has a storage quota."""
        return any(limits.has_owner_quota for limits in (self.default_limits, *self._limits_by_name.values()))

    def find_tenant(self, path: str) -> str | None:
        """Return the owner name of the tenant that owns a new stream at ``path``, or None if its creator owns it."""
        match = _TENANT_PATH.match(path) if self.tenant_quotas else None
        return f"{TENANT} {match[1]}" if match else None

    def limits_for(self, owner: str) -> PrincipalLimits:
        """Return the limits of a stream owner, or the defaults if its entry was removed."""
        return (
            self._limits_by_name.get(owner) or self._limits_by_name.get(owner.partition(" ")[0]) or self.default_limits
        )


def parse(text: str) -> Policy:
    """Parse and validate the auth file.

    Raises:
        ValueError: The file is invalid. The message names the problem and never contains a secret.
    """
    try:
        file = msgspec.toml.decode(text, type=_File)
    except msgspec.DecodeError as error:
        raise ValueError(_POSSIBLE_SECRET.sub("<redacted>", str(error))) from None
    except RecursionError:
        raise ValueError("TOML is nested too deeply") from None
    default_limits = _parse_limits(file.limits)

    def make_entry(name: str, table: _Anonymous) -> PolicyEntry:
        return PolicyEntry(
            name,
            _parse_scopes(name, table.allow),
            default_limits if table.limits is None else _parse_limits(table.limits),
            CredentialRef(name, fingerprint(table.sha256.encode()) if isinstance(table, _Token) else ""),
        )

    tokens = _unique_dict(
        "token", [(bytes.fromhex(entry.sha256), make_entry(f"token {entry.name}", entry)) for entry in file.token]
    )
    _unique_dict("token", [(entry.name, None) for entry in file.token])
    issuers = [(entry.issuer, _parse_issuer(entry, default_limits)) for entry in file.issuer]
    if file.signing is not None:
        secrets = tuple(_parse_secret("signing.keys", entry) for entry in file.signing.keys)
        builtin = Issuer(BUILTIN_ISSUER, (), (SYMMETRIC_ALGORITHM,), secrets, "", "scope", (), default_limits)
        issuers.append((BUILTIN_ISSUER, builtin))
    return Policy(
        tokens,
        _unique_dict("issuer", issuers),
        _unique_dict(
            "certificate", [(entry.name, make_entry(f"certificate {entry.name}", entry)) for entry in file.certificate]
        ),
        make_entry(ANONYMOUS, file.anonymous) if file.anonymous is not None else None,
        default_limits,
        _parse_tenants(file.tenants, default_limits) if file.tenants is not None else {},
    )


def _unique_dict[Key, Value](table_name: str, pairs: list[tuple[Key, Value]]) -> dict[Key, Value]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError(f"duplicate [[{table_name}]] entries")
    return result


def _parse_issuer(table: _Issuer, default_limits: PrincipalLimits) -> Issuer:
    context = f"issuer {table.issuer!r}"
    if table.issuer in ("token", "certificate", TENANT, ANONYMOUS) or len(table.issuer.split()) != 1:
        raise ValueError(
            f"{context}: name must be a URL or a single word other than token, certificate, tenant and anonymous"
        )
    if (table.jwks is None) is (table.secret is None):
        raise ValueError(f"{context}: set exactly one of jwks (a URL or file with public keys) and secret")
    if table.jwks is not None and table.algorithms is None:
        raise ValueError(f"{context}: jwks requires algorithms; choose from {', '.join(get_args(AsymmetricAlgorithm))}")
    if table.secret is not None and table.algorithms is not None:
        raise ValueError(f"{context}: secret always uses {SYMMETRIC_ALGORITHM}; remove algorithms")
    if table.jwks is not None and is_url(table.jwks) and not _is_secure_url(table.jwks):
        raise ValueError(f"{context}: jwks must be an https:// URL or a file, or an attacker could substitute keys")
    _parse_scopes(context, [text.replace(SUBJECT_PLACEHOLDER, "x") for text in table.allow])
    if not table.allow and table.claim is None:
        raise ValueError(f"{context}: tokens would have no scopes; set allow or claim")
    return Issuer(
        table.issuer,
        (table.audience,) if isinstance(table.audience, str) else table.audience,
        table.algorithms or (SYMMETRIC_ALGORITHM,),
        (_parse_secret(context, table.secret),) if table.secret is not None else (),
        table.jwks or "",
        table.claim,
        table.allow,
        default_limits if table.limits is None else _parse_limits(table.limits),
        table.audience_claim,
    )


def is_url(jwks: str) -> bool:
    """Return whether a JWKS location is a URL rather than a file path."""
    return "://" in jwks


def _is_secure_url(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "https" or (parts.scheme == "http" and Address(parts.hostname or "", 0).is_loopback)


def _parse_secret(context: str, text: str) -> bytes:
    secret = text.encode()
    if len(secret) < MIN_KEY_BYTES:
        raise ValueError(
            f"{context}: secret must be at least {MIN_KEY_BYTES} bytes long; generate one with: openssl rand -hex 32"
        )
    return secret


def _parse_scopes(context: str, texts: Iterable[str]) -> Scopes:
    try:
        return Scopes(texts)
    except ValueError as error:
        raise ValueError(f"{context}: {error}") from None


def _parse_limits(table: _Limits) -> PrincipalLimits:
    per_second = _to_bytes(table.append_bytes_per_second)
    return PrincipalLimits(
        requests_per_second=table.requests_per_second,
        append_bytes_per_second=float(per_second) if per_second is not None else None,
        live_reads=table.live_reads,
        streams=table.streams,
        stored_bytes=_to_bytes(table.stored_bytes),
    )


def _parse_tenants(table: _Tenants, default_limits: PrincipalLimits) -> dict[str, PrincipalLimits]:
    # An omitted value is inherited, so that adding [tenants] or an override never removes a quota by accident.
    def inherit(quota: _Quota, parent: PrincipalLimits) -> PrincipalLimits:
        stored_bytes = _to_bytes(quota.stored_bytes or parent.stored_bytes)
        return PrincipalLimits(streams=quota.streams or parent.streams, stored_bytes=stored_bytes)

    default = inherit(table, default_limits)
    return {TENANT: default} | {f"{TENANT} {name}": inherit(quota, default) for name, quota in table.overrides.items()}


def _to_bytes(value: str | int | None) -> int | None:
    return parse_size(value) if isinstance(value, str) else value
