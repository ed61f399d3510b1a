"""Who is known, and what they may do: the file of the setting ``auth-file`` as checked values. Pure.

::

    [signing]                       # of tokens that `durable-streams token mint` makes
    keys = ["..."]                  # the first signs, each of them is believed

    [anonymous]                     # whoever shows nothing
    allow = ["read:public/"]

    [[token]]                       # a fixed one, by its SHA-256
    name = "billing"
    sha256 = "..."
    allow = ["read+append:billing/"]

    [[issuer]]                      # JWTs of somebody else
    issuer = "https://login.example.com/"
    audience = "streams"
    algorithms = ["RS256"]
    jwks = "https://login.example.com/.well-known/jwks.json"
    allow = ["all:users/{sub}/"]

    [[certificate]]                 # with the setting tls.client-ca
    name = "worker.example.com"
    allow = ["append:jobs/"]

    [limits]                        # of each of them, where it has no table of its own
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
"""Of other issuers, by their public keys. Theirs that sign with a secret are given as ``secret``, and never both: a
public key must not pass for a secret (RFC 8725, section 2.1)."""
SYMMETRIC = "HS256"
MIN_KEY_BYTES = 32
"""Of a secret (RFC 7518, section 3.2)."""
OWN_ISSUER = "durable-streams"
"""Of tokens that our own keys sign."""
SUBJECT = "{sub}"
NO_SUBJECTS = frozenset((".", ".."))
"""What a login may call somebody, and is another place."""
NO_FIRST = frozenset((RESERVED.strip("/"), "yjs"))
"""The same, at the beginning of a path: whoever may do everything below ``__ds/`` is taken for a gateway."""
MOST_KEYS = 16
ANONYMOUS = "anonymous"

_Texts = Annotated[tuple[str, ...], Meta(max_length=1000)]
_Rate = Annotated[float, Meta(gt=0)]
_Count = Annotated[int, Meta(gt=0)]


class _Table(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """Of the file."""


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
    """One entry: who it is, and what they may do."""

    name: str
    """Such as ``token billing``: no issuer's begins so."""
    grants: Grants
    bounds: Bounds


@dataclass(frozen=True, slots=True)
class Issuer:
    """Somebody whose tokens are believed."""

    name: str
    audience: tuple[str, ...]
    """One of them is in each token; empty: it is our own, and names none."""
    algorithms: tuple[str, ...]
    secrets: tuple[bytes, ...]
    """Each may have signed; empty: ``jwks`` has public keys."""
    jwks: str
    """A URL, or a file."""
    claim: str | None
    """What of a token are grants, too. None: nothing that it says."""
    allow: tuple[str, ...]
    """Grants of each token, with ``{sub}`` for whom it is of."""
    bounds: Bounds

    def grants(self, subject: str, claimed: Iterable[str]) -> Grants:
        """Of a token. Raises ValueError: it claims what is no grant, or its subject is no part of a path."""
        of_subject = [text for text in self.allow if SUBJECT in text]
        is_none = not subject or "/" in subject or subject in NO_SUBJECTS
        if of_subject and (is_none or (subject in NO_FIRST and any(f":{SUBJECT}" in text for text in of_subject))):
            raise ValueError("its subject can be no part of a path")
        return Grants([*(text.replace(SUBJECT, quote(subject, safe="")) for text in self.allow), *claimed])


@dataclass(frozen=True)
class Policy:
    """All of the file."""

    tokens: Mapping[bytes, Known]
    """By SHA-256."""
    issuers: Mapping[str, Issuer]
    certificates: Mapping[str, Known]
    anonymous: Known | None
    usual: Bounds
    """Of whoever has none of their own."""

    @property
    def signing_key(self) -> str | None:
        """With which tokens are made here."""
        own = self.issuers.get(OWN_ISSUER)
        return own.secrets[0].decode() if own is not None else None

    @cached_property
    def _bounds(self) -> Mapping[str, Bounds]:
        """By the first word of an owner's name, or all of it."""
        fixed = {each.name: each.bounds for each in (*self.tokens.values(), *self.certificates.values())}
        issuers = {name: each.bounds for name, each in self.issuers.items()}
        anonymous = {ANONYMOUS: self.anonymous.bounds} if self.anonymous is not None else {}
        return fixed | issuers | anonymous

    @cached_property
    def bounds_storage(self) -> bool:
        """Whether it matters to anybody how much they keep."""
        return any(each.of_storage for each in (self.usual, *self._bounds.values()))

    def bounds_of(self, owner: str) -> Bounds:
        """Of whom streams are (``Principal.owner``); of somebody who is not known any more, the usual ones."""
        return self._bounds.get(owner) or self._bounds.get(owner.partition(" ")[0]) or self.usual


def parse(text: str) -> Policy:
    """Read the file. Raises ValueError: something in it is wrong, and which; never with a secret."""
    try:
        file = msgspec.toml.decode(text, type=_File)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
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
        raise ValueError(f"there are two of the same name among [[{what}]]")
    return found


def _issuer(table: _Issuer, usual: Bounds) -> Issuer:
    where = f"issuer {table.issuer!r}"
    if table.issuer in ("token", "certificate", ANONYMOUS) or len(table.issuer.split()) != 1:
        raise ValueError(f"{where}: an issuer is named by a URL or a word, and by none that says how somebody is known")
    if (table.jwks is None) is (table.secret is None):
        raise ValueError(f"{where}: give jwks, a URL or file with its public keys; or the secret that it signs with")
    if table.jwks is not None and table.algorithms is None:
        raise ValueError(f"{where}: say which algorithms it signs with: {', '.join(get_args(Asymmetric))}")
    if table.secret is not None and table.algorithms is not None:
        raise ValueError(f"{where}: with a secret, the algorithm is {SYMMETRIC}: leave algorithms out")
    if table.jwks is not None and is_url(table.jwks) and not _is_safe(table.jwks):
        raise ValueError(f"{where}: jwks is an https:// URL, or a file: who can change the keys can sign anything")
    _grants(where, [text.replace(SUBJECT, "x") for text in table.allow])
    if not table.allow and table.claim is None:
        raise ValueError(f"{where}: its tokens may do nothing: give allow, or the claim that has their grants")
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
    """Whether this names no file."""
    return "://" in jwks


def _is_safe(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "https" or (parts.scheme == "http" and Address(parts.hostname or "", 0).is_loopback)


def _secret(where: str, text: str) -> bytes:
    secret = text.encode()
    if len(secret) < MIN_KEY_BYTES:
        raise ValueError(f"{where}: a secret has {MIN_KEY_BYTES} characters or more: openssl rand -hex 32")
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
