"""JWT verification (RFC 7519, RFC 8725). The functions are pure: keys and the time are arguments.

Only the issuer's policy entry determines the acceptable keys and algorithms; the token's header cannot extend them.
``alg`` must match the key's algorithm, ``kid`` only selects among the issuer's keys, and ``jwk``, ``jku``, ``x5u`` and
similar parameters are ignored.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jwt

from durable_streams_cluster.auth.policy import SYMMETRIC, Issuer
from durable_streams_cluster.auth.scopes import Grants, only_grants

MOST_BYTES = 8 * 1024
LEEWAY_S = 10
"""Tolerated clock skew between the issuer and this node."""
MOST_S = 1 << 40
"""Upper bound for time claims, in Unix seconds. It is later than any plausible date."""

_OPTIONS: Mapping[str, bool] = {
    # Time claims are checked separately, against the caller's clock.
    **dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False),
    "enforce_minimum_key_length": True,
}


class Rejected(Exception):
    """A token failed verification. The message is sent to the client and never quotes the token."""


class UnknownKey(Rejected):
    """The token names a key that is not cached. The issuer may have rotated its keys."""


class Key(NamedTuple):
    """A public key of an issuer."""

    kid: str | None
    algorithm: str
    key: jwt.PyJWK


class Believed(NamedTuple):
    """The claims of a verified token."""

    subject: str
    grants: Grants
    until_ms: int
    """Expiry time, including leeway, in Unix milliseconds."""


def read_keys(text: str | bytes, algorithms: Sequence[str]) -> tuple[Key, ...]:
    """Parse a JWK set (RFC 7517) and return its signing keys for the given algorithms.

    Raises:
        ValueError: The text is not a JWK set, or the set has no such key.
    """
    try:
        found = jwt.PyJWKSet.from_dict(json.loads(text)).keys
    except (jwt.PyJWTError, ValueError, RecursionError, AttributeError, TypeError):
        raise ValueError("invalid JWKS: expected a JWK set with at least one public key") from None
    keys = tuple(
        Key(each.key_id, each.algorithm_name, each)
        for each in found
        if each.algorithm_name in algorithms and each.public_key_use in (None, "sig")
    )
    if not keys:
        raise ValueError(f"invalid JWKS: no signing key for {', '.join(algorithms)}")
    return keys


def issuer_of(token: str) -> str:
    """Return the token's ``iss`` claim without verifying it.

    Raises:
        Rejected: The token is too long or is not a JWT.
    """
    if len(token) > MOST_BYTES:
        raise Rejected(f"token is longer than {MOST_BYTES} bytes")
    try:
        claims = jwt.decode(token, options={"verify_signature": False})
    except (jwt.PyJWTError, ValueError):
        raise Rejected("unknown or malformed token") from None
    issuer = claims.get("iss")
    return issuer if isinstance(issuer, str) else ""


def verify(token: str, issuer: Issuer, keys: Sequence[Key], now_ms: int) -> Believed:
    """Verify a token and return its subject, scopes and expiry time.

    Args:
        token: The encoded JWT, already accepted by ``issuer_of``.
        issuer: The policy entry that matches the token's ``iss`` claim.
        keys: The issuer's public keys. Unused if the issuer has shared secrets.
        now_ms: Wall time, in Unix milliseconds.

    Raises:
        Rejected: The token is invalid.
        UnknownKey: The token names a key that is not in ``keys``.
    """
    header = _header(token)
    if header.get("alg") not in issuer.algorithms:
        raise Rejected(f"tokens of this issuer must be signed with {' or '.join(issuer.algorithms)}")
    claims = _claims(token, issuer, keys, header)
    until_s = _until(claims, now_ms / 1000)
    subject = claims.get("sub", "")
    try:
        return Believed(subject, issuer.grants(subject, _claimed(claims, issuer)), until_s * 1000)
    except ValueError as error:
        raise Rejected(f"cannot derive scopes from token: {error}") from None


def _header(token: str) -> dict[str, Any]:
    try:
        return jwt.get_unverified_header(token)
    except (jwt.PyJWTError, ValueError):
        raise Rejected("unknown or malformed token") from None


def _claims(token: str, issuer: Issuer, keys: Sequence[Key], header: dict[str, Any]) -> dict[str, Any]:
    """Verify the signature, issuer and audience, and return the claims."""
    candidates: list[Any] = list(issuer.secrets)
    if not candidates:
        kid = header.get("kid")
        named = [each for each in keys if each.algorithm == header["alg"] and (kid is None or each.kid == kid)]
        if not named:
            raise UnknownKey("token is signed with a key that is not in the issuer's JWKS")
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
            raise Rejected("token audience (aud) is missing or does not match") from None
        except (jwt.PyJWTError, ValueError):
            raise Rejected("token has an invalid claim") from None
    raise Rejected("token signature is invalid")


def _until(claims: dict[str, Any], now_s: float) -> int:
    """Validate ``exp`` and ``nbf``, and return the expiry time plus leeway in Unix seconds."""
    ends, begins = _time(claims.get("exp")), _time(claims.get("nbf", 0))
    if ends is None:
        raise Rejected("token has no valid expiration time (exp)")
    if begins is None or begins > now_s + LEEWAY_S:
        raise Rejected("token is not valid yet (nbf)")
    if ends + LEEWAY_S <= now_s:
        raise Rejected("token has expired")
    return int(ends) + LEEWAY_S


def _time(value: object) -> float | None:
    """Return the value if it is a valid NumericDate, otherwise None."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        return None
    return value if 0 <= value <= MOST_S else None


def _claimed(claims: dict[str, Any], issuer: Issuer) -> list[str]:
    """Return the scopes in the issuer's configured claim, which is a list or a space-separated string."""
    found = claims.get(issuer.claim) if issuer.claim is not None else None
    if isinstance(found, str):
        found = found.split(" ")
    return only_grants(each for each in found if isinstance(each, str)) if isinstance(found, list) else []
