"""Whether a token is believed, and what it grants (RFC 7519, 8725). Pure: keys and time are arguments.

Whose keys and which algorithms count follows from the issuer's entry in the policy alone. What a token says
of itself has no say in that: ``alg`` must be what the key is for, ``kid`` only chooses among the issuer's keys, and
``jwk``, ``jku``, ``x5u`` and their like are not looked at.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jwt

from durable_streams_cluster.auth.policy import SYMMETRIC, Issuer
from durable_streams_cluster.auth.scopes import Grants, only_grants

MOST_BYTES = 8 * 1024
LEEWAY_S = 10
"""Clocks differ."""
MOST_S = 1 << 40
"""Later than any time that somebody means."""

_OPTIONS: Mapping[str, bool] = {
    # Of times, which are looked at below.
    **dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False),
    "enforce_minimum_key_length": True,
}


class Rejected(Exception):  # its text is for whoever sent the token
    """A token that is not believed. The text says why, and repeats nothing of it."""


class UnknownKey(Rejected):
    """The issuer may have a key since that is not known here."""


class Key(NamedTuple):
    """A public key of an issuer."""

    kid: str | None
    algorithm: str
    key: jwt.PyJWK


class Believed(NamedTuple):
    """What a token says, once it is believed."""

    subject: str
    grants: Grants
    until_ms: int
    """Wall time, in Unix milliseconds."""


def read_keys(text: str | bytes, algorithms: Sequence[str]) -> tuple[Key, ...]:
    """The keys of a JWK set (RFC 7517) that sign with one of these. Raises ValueError: it is none, or has none."""
    try:
        found = jwt.PyJWKSet.from_dict(json.loads(text)).keys
    except (jwt.PyJWTError, ValueError, RecursionError, AttributeError, TypeError):
        raise ValueError("it is no JWK set with a public key") from None
    keys = tuple(
        Key(each.key_id, each.algorithm_name, each)
        for each in found
        if each.algorithm_name in algorithms and each.public_key_use in (None, "sig")
    )
    if not keys:
        raise ValueError(f"it has no key for {', '.join(algorithms)}")
    return keys


def issuer_of(token: str) -> str:
    """Who is said to have made it. Raises Rejected: it is no token."""
    if len(token) > MOST_BYTES:
        raise Rejected(f"the token is longer than {MOST_BYTES} bytes")
    try:
        claims = jwt.decode(token, options={"verify_signature": False})
    except (jwt.PyJWTError, ValueError):
        raise Rejected("it is not a token that is known here") from None
    issuer = claims.get("iss")
    return issuer if isinstance(issuer, str) else ""


def verify(token: str, issuer: Issuer, keys: Sequence[Key], now_ms: int) -> Believed:
    """What the token grants.

    Args:
        token: As it was sent; ``issuer_of`` knows it.
        issuer: Who is said to have made it.
        keys: Of the issuer, where it signs with none of ``issuer.secrets``.
        now_ms: Wall time, in Unix milliseconds.

    Raises:
        Rejected: it is not believed.
        UnknownKey: it names a key that is not among ``keys``.
    """
    header = _header(token)
    if header.get("alg") not in issuer.algorithms:
        raise Rejected(f"tokens of this issuer are signed with {' or '.join(issuer.algorithms)}")
    claims = _claims(token, issuer, keys, header)
    until_s = _until(claims, now_ms / 1000)
    subject = claims.get("sub", "")
    try:
        return Believed(subject, issuer.grants(subject, _claimed(claims, issuer)), until_s * 1000)
    except ValueError as error:
        raise Rejected(f"the token grants nothing: {error}") from None


def _header(token: str) -> dict[str, Any]:
    try:
        return jwt.get_unverified_header(token)
    except (jwt.PyJWTError, ValueError):
        raise Rejected("it is not a token that is known here") from None


def _claims(token: str, issuer: Issuer, keys: Sequence[Key], header: dict[str, Any]) -> dict[str, Any]:
    """Of a token that was signed with one of the issuer's keys, for us."""
    candidates: list[Any] = list(issuer.secrets)
    if not candidates:
        kid = header.get("kid")
        named = [each for each in keys if each.algorithm == header["alg"] and (kid is None or each.kid == kid)]
        if not named:
            raise UnknownKey("it is signed with a key that its issuer does not have")
        candidates = [each.key for each in named]
    for key in candidates:
        try:
            return jwt.decode(
                token,
                key,
                [SYMMETRIC] if issuer.secrets else [header["alg"]],
                _OPTIONS,  # type: ignore[arg-type]
                audience=issuer.audience or None,
                issuer=issuer.name,
            )
        except jwt.InvalidSignatureError:
            continue
        except (jwt.InvalidAudienceError, jwt.MissingRequiredClaimError):
            raise Rejected("the token is for somebody else (aud)") from None
        except (jwt.PyJWTError, ValueError):
            raise Rejected("the token has a claim that is not what it has to be") from None
    raise Rejected("the token's signature is wrong")


def _until(claims: dict[str, Any], now_s: float) -> int:
    """When it ends, in Unix seconds."""
    ends, begins = _time(claims.get("exp")), _time(claims.get("nbf", 0))
    if ends is None:
        raise Rejected("the token says not when it ends (exp)")
    if begins is None or begins > now_s + LEEWAY_S:
        raise Rejected("the token is not valid yet (nbf)")
    if ends + LEEWAY_S <= now_s:
        raise Rejected("the token has expired")
    return int(ends) + LEEWAY_S


def _time(value: object) -> float | None:
    """A NumericDate; None: it is none."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        return None
    return value if 0 <= value <= MOST_S else None


def _claimed(claims: dict[str, Any], issuer: Issuer) -> list[str]:
    """The grants that stand in the token, where they count: a list, or a text with spaces."""
    found = claims.get(issuer.claim) if issuer.claim is not None else None
    if isinstance(found, str):
        found = found.split(" ")
    return only_grants(each for each in found if isinstance(each, str)) if isinstance(found, list) else []
