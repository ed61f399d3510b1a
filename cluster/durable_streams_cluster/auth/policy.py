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
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Literal, TypeVar, get_args
from urllib.parse import quote, urlsplit

import msgspec
from msgspec import Meta

from durable_streams_client._internal.parsing import parse_size
from durable_streams_cluster.auth.rate_limit import Bounds
from durable_streams_cluster.auth.scopes import Grants
from durable_streams_cluster.common.limits import RESERVED
from durable_streams_cluster.config.schema import Address

Key = TypeVar("Key")
Value = TypeVar("Value")

Asymmetric = Literal["RS256", "ES256", "EdDSA"]
"""Public-key algorithms that an external issuer may use.

An issuer has either ``jwks`` or ``secret``, never both, so that a public key cannot be used as an HMAC secret (RFC
8725, section 2.1).
"""
SYMMETRIC = "HS256"
MIN_KEY_BYTES = 32
"""Minimum length of an HMAC secret (RFC 7518, section 3.2)."""
OWN_ISSUER = "durable-streams"
"""The ``iss`` claim of tokens that are signed with the keys in ``[signing]``."""
SUBJECT = "{sub}"
NO_SUBJECTS = frozenset((".", ".."))
"""Subjects that an identity provider may allow, but that would mean path traversal in a scope."""
NO_FIRST = frozenset((RESERVED.strip("/"), "yjs"))
"""Subjects that are forbidden as the first path segment. Full access to ``__ds/`` makes a principal a gateway."""
MOST_KEYS = 16
ANONYMOUS = "anonymous"

_Texts = Annotated[tuple[str, ...], Meta(max_length=1000)]
_Rate = Annotated[float, Meta(gt=0)]
_Count = Annotated[int, Meta(gt=0)]


class _Table(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """Base class of the file's TOML tables."""


class _Limits(_Table, frozen=True, kw_only=True):
    requests_per_second: _Rate | None = None
    append_bytes_per_second: str | _Count | None = None
    live_reads: _Count | None = None
    streams: _Count | None = None
    stored_bytes: str | _Count | None = None


class _Signing(_Table, frozen=True, kw_only=True):
    keys: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MOST_KEYS)]


class _Anonymous(_Table, frozen=True, kw_only=True):
    allow: _Texts
    limits: _Limits | None = None


class _Token(_Anonymous, frozen=True, kw_only=True):
    name: Annotated[str, Meta(min_length=1, max_length=200)]
    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class _Certificate(_Anonymous, frozen=True, kw_only=True):
    name: Annotated[str, Meta(min_length=1, max_length=1000)]


class _Issuer(_Table, frozen=True, kw_only=True):
    issuer: Annotated[str, Meta(min_length=1, max_length=1000)]
    audience: str | Annotated[tuple[str, ...], Meta(min_length=1)]
    algorithms: Annotated[tuple[Asymmetric, ...], Meta(min_length=1)] | None = None
    jwks: str | None = None
    secret: str | None = None
    claim: str | None = None
    allow: _Texts = ()
    limits: _Limits | None = None


class _File(_Table, frozen=True, kw_only=True):
    signing: _Signing | None = None
    anonymous: _Anonymous | None = None
    token: tuple[_Token, ...] = ()
    issuer: tuple[_Issuer, ...] = ()
    certificate: tuple[_Certificate, ...] = ()
    limits: _Limits = _Limits()


@dataclass(frozen=True, slots=True)
class Known:
    """The policy entry of a static token, a client certificate or the anonymous principal."""

    name: str
    """The principal's name, such as ``token billing``. Its first word is never the name of an issuer."""
    grants: Grants
    bounds: Bounds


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
    bounds: Bounds

    def grants(self, subject: str, claimed: Iterable[str]) -> Grants:
        """Return a token's scopes: ``allow`` with the subject substituted, plus the claimed scopes.

        Raises:
            ValueError: A claimed scope is invalid, or the subject is not a safe path segment.
        """
        of_subject = [text for text in self.allow if SUBJECT in text]
        is_none = not subject or "/" in subject or subject in NO_SUBJECTS
        if of_subject and (is_none or (subject in NO_FIRST and any(f":{SUBJECT}" in text for text in of_subject))):
            raise ValueError("subject (sub) is not a valid path segment")
        return Grants([*(text.replace(SUBJECT, quote(subject, safe="")) for text in self.allow), *claimed])


@dataclass(frozen=True)
class Policy:
    """The validated contents of the auth file."""

    tokens: Mapping[bytes, Known]
    """Static tokens, by SHA-256 digest."""
    issuers: Mapping[str, Issuer]
    certificates: Mapping[str, Known]
    anonymous: Known | None
    usual: Bounds
    """The limits of entries that define none."""

    @property
    def signing_key(self) -> str | None:
        """The key that signs newly minted tokens, if one is configured."""
        own = self.issuers.get(OWN_ISSUER)
        return own.secrets[0].decode() if own is not None else None

    @cached_property
    def _bounds(self) -> Mapping[str, Bounds]:
        """Limits by principal name or, for JWT principals, by issuer name (the first word of the principal name)."""
        fixed = {each.name: each.bounds for each in (*self.tokens.values(), *self.certificates.values())}
        issuers = {name: each.bounds for name, each in self.issuers.items()}
        anonymous = {ANONYMOUS: self.anonymous.bounds} if self.anonymous is not None else {}
        return fixed | issuers | anonymous

    @cached_property
    def bounds_storage(self) -> bool:
        """Whether any entry has a storage quota."""
        return any(each.of_storage for each in (self.usual, *self._bounds.values()))

    def bounds_of(self, owner: str) -> Bounds:
        """Return the limits of a stream owner (``Principal.owner``), or the defaults if its entry was removed."""
        return self._bounds.get(owner) or self._bounds.get(owner.partition(" ")[0]) or self.usual


def parse(text: str) -> Policy:
    """Parse and validate the auth file.

    Raises:
        ValueError: The file is invalid. The message names the problem and never contains a secret.
    """
    try:
        file = msgspec.toml.decode(text, type=_File)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("TOML is nested too deeply") from None
    usual = _bounds(file.limits)

    def known(name: str, table: _Anonymous) -> Known:
        return Known(name, _grants(name, table.allow), usual if table.limits is None else _bounds(table.limits))

    tokens = _unique("token", [(bytes.fromhex(each.sha256), known(f"token {each.name}", each)) for each in file.token])
    _unique("token", [(each.name, None) for each in file.token])
    issuers = [(each.issuer, _issuer(each, usual)) for each in file.issuer]
    if file.signing is not None:
        secrets = tuple(_secret("signing.keys", each) for each in file.signing.keys)
        own = Issuer(OWN_ISSUER, (), (SYMMETRIC,), secrets, "", "scope", (), usual)
        issuers.append((OWN_ISSUER, own))
    return Policy(
        tokens,
        _unique("issuer", issuers),
        _unique("certificate", [(each.name, known(f"certificate {each.name}", each)) for each in file.certificate]),
        known(ANONYMOUS, file.anonymous) if file.anonymous is not None else None,
        usual,
    )


def _unique(what: str, pairs: list[tuple[Key, Value]]) -> dict[Key, Value]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError(f"duplicate [[{what}]] entries")
    return found


def _issuer(table: _Issuer, usual: Bounds) -> Issuer:
    where = f"issuer {table.issuer!r}"
    if table.issuer in ("token", "certificate", ANONYMOUS) or len(table.issuer.split()) != 1:
        raise ValueError(f"{where}: name must be a URL or a single word other than token, certificate and anonymous")
    if (table.jwks is None) is (table.secret is None):
        raise ValueError(f"{where}: set exactly one of jwks (a URL or file with public keys) and secret")
    if table.jwks is not None and table.algorithms is None:
        raise ValueError(f"{where}: jwks requires algorithms; choose from {', '.join(get_args(Asymmetric))}")
    if table.secret is not None and table.algorithms is not None:
        raise ValueError(f"{where}: secret always uses {SYMMETRIC}; remove algorithms")
    if table.jwks is not None and is_url(table.jwks) and not _is_safe(table.jwks):
        raise ValueError(f"{where}: jwks must be an https:// URL or a file, or an attacker could substitute keys")
    _grants(where, [text.replace(SUBJECT, "x") for text in table.allow])
    if not table.allow and table.claim is None:
        raise ValueError(f"{where}: tokens would have no scopes; set allow or claim")
    return Issuer(
        table.issuer,
        (table.audience,) if isinstance(table.audience, str) else table.audience,
        table.algorithms or (SYMMETRIC,),
        (_secret(where, table.secret),) if table.secret is not None else (),
        table.jwks or "",
        table.claim,
        table.allow,
        usual if table.limits is None else _bounds(table.limits),
    )


def is_url(jwks: str) -> bool:
    """Return whether a JWKS location is a URL rather than a file path."""
    return "://" in jwks


def _is_safe(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "https" or (parts.scheme == "http" and Address(parts.hostname or "", 0).is_loopback)


def _secret(where: str, text: str) -> bytes:
    secret = text.encode()
    if len(secret) < MIN_KEY_BYTES:
        raise ValueError(
            f"{where}: secret must be at least {MIN_KEY_BYTES} bytes long; generate one with: openssl rand -hex 32"
        )
    return secret


def _grants(where: str, texts: Iterable[str]) -> Grants:
    try:
        return Grants(texts)
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None


def _bounds(table: _Limits) -> Bounds:
    per_second = _size(table.append_bytes_per_second)
    return Bounds(
        requests_per_second=table.requests_per_second,
        append_bytes_per_second=float(per_second) if per_second is not None else None,
        live_reads=table.live_reads,
        streams=table.streams,
        stored_bytes=_size(table.stored_bytes),
    )


def _size(given: str | int | None) -> int | None:
    return parse_size(given) if isinstance(given, str) else given
