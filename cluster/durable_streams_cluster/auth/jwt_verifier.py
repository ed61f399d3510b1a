"""JWT verification (RFC 7519, RFC 8725). The functions are pure: keys and the time are arguments.

Only the issuer's policy entry determines the acceptable keys and algorithms; the token's header cannot extend them.
``alg`` must match the key's algorithm, ``kid`` only selects among the issuer's keys, and ``jwk``, ``jku``, ``x5u`` and
similar parameters are ignored.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jwt

from durable_streams_cluster.auth.credential_ref import fingerprint
from durable_streams_cluster.auth.policy import STANDARD_AUDIENCE_CLAIM, SYMMETRIC_ALGORITHM, Issuer
from durable_streams_cluster.auth.scopes import Scopes, filter_valid_scopes

MAX_TOKEN_BYTES = 8 * 1024
LEEWAY_S = 10
"""Tolerated clock skew between the issuer and this node."""
MAX_TIMESTAMP_S = 1 << 40
"""Upper bound for time claims, in Unix seconds. It is later than any plausible date."""

_OPTIONS: Mapping[str, bool] = {
    # Time claims are checked separately, against the caller's clock.
    **dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat"), False),
    "enforce_minimum_key_length": True,
}


class InvalidTokenError(Exception):
    """A token failed verification. The message is sent to the client and never quotes the token."""


class UnknownKeyError(InvalidTokenError):
    """The token names a key that is not cached. The issuer may have rotated its keys."""


class NoSigningKeyError(ValueError):
    """A well-formed JWK set has no usable signing key."""


class PublicKey(NamedTuple):
    """A public key of an issuer."""

    kid: str | None
    algorithm: str
    key: jwt.PyJWK
    fingerprint: str


class VerifiedClaims(NamedTuple):
    """The claims of a verified token."""

    subject: str
    scopes: Scopes
    expires_at_ms: int
    """Expiry time, including leeway, in Unix milliseconds."""
    claimed_scopes: tuple[str, ...]
    """The part of ``scopes`` that comes from the token rather than from the policy."""
    audiences: tuple[str, ...]
    """The token's audiences that the policy accepts."""
    key_fingerprint: str
    """The fingerprint of the key that signed the token."""
    issued_at_s: float
    """The ``iat`` claim, in Unix seconds. 0 if it is missing or invalid, so that every revocation covers the token."""


def parse_jwks(text: str | bytes, algorithms: Sequence[str]) -> tuple[PublicKey, ...]:
    """Parse a JWK set (RFC 7517) and return its signing keys for the given algorithms.

    Raises:
        NoSigningKeyError: The set has no such key.
        ValueError: The text is not a JWK set.
    """
    try:
        document = json.loads(text)
        jwks = [] if document["keys"] == [] else jwt.PyJWKSet.from_dict(document).keys
    except jwt.PyJWTError, ValueError, RecursionError, AttributeError, KeyError, TypeError:
        raise ValueError("invalid JWKS: expected a JWK set with at least one public key") from None
    keys = tuple(
        PublicKey(jwk.key_id, jwk.algorithm_name, jwk, _fingerprint_jwk(jwk))
        for jwk in jwks
        if jwk.algorithm_name in algorithms and jwk.public_key_use in (None, "sig")
    )
    if not keys:
        raise NoSigningKeyError(f"invalid JWKS: no signing key for {', '.join(algorithms)}")
    return keys


def _fingerprint_jwk(jwk: jwt.PyJWK) -> str:
    """Fingerprint only the key material, because an issuer may reuse a key ID for a new key."""
    members = jwk.Algorithm.to_jwk(jwk.key, as_dict=True)
    return fingerprint(" ".join(members.get(name, "") for name in ("n", "e", "crv", "x", "y")).encode())


def unverified_issuer(token: str) -> str:
    """Return the token's ``iss`` claim without verifying it.

    Raises:
        InvalidTokenError: The token is too long or is not a JWT.
    """
    if len(token) > MAX_TOKEN_BYTES:
        raise InvalidTokenError(f"token is longer than {MAX_TOKEN_BYTES} bytes")
    try:
        claims = jwt.decode(token, options={"verify_signature": False})
    except jwt.PyJWTError, ValueError:
        raise InvalidTokenError("unknown or malformed token") from None
    issuer = claims.get("iss")
    return issuer if isinstance(issuer, str) else ""


def verify(token: str, issuer: Issuer, keys: Sequence[PublicKey], now_ms: int) -> VerifiedClaims:
    """Verify a token and return its subject, scopes and expiry time.

    Args:
        token: The encoded JWT, already accepted by ``unverified_issuer``.
        issuer: The policy entry that matches the token's ``iss`` claim.
        keys: The issuer's public keys. Unused if the issuer has shared secrets.
        now_ms: Wall time, in Unix milliseconds.

    Raises:
        InvalidTokenError: The token is invalid.
        UnknownKeyError: The token names a key that is not in ``keys``.
    """
    header = _unverified_header(token)
    if header.get("alg") not in issuer.algorithms:
        raise InvalidTokenError(f"tokens of this issuer must be signed with {' or '.join(issuer.algorithms)}")
    claims, key_fingerprint = _verify_signature(token, issuer, keys, header)
    expires_at_s = _check_validity_period(claims, now_ms / 1000)
    subject = claims.get("sub", "")
    claimed = tuple(_claimed_scopes(claims, issuer))
    audience = claims.get(issuer.audience_claim)
    audiences = tuple(
        name for name in issuer.audience if name in (audience if isinstance(audience, list) else [audience])
    )
    if issuer.audience and not audiences:
        raise InvalidTokenError(f"token audience ({issuer.audience_claim}) is missing or does not match")
    try:
        scopes = issuer.scopes_for(subject, claimed)
    except ValueError as error:
        raise InvalidTokenError(f"cannot derive scopes from token: {error}") from None
    issued_at_s = _numeric_date(claims.get("iat")) or 0.0
    return VerifiedClaims(subject, scopes, expires_at_s * 1000, claimed, audiences, key_fingerprint, issued_at_s)


def _unverified_header(token: str) -> dict[str, Any]:
    try:
        return jwt.get_unverified_header(token)
    except jwt.PyJWTError, ValueError:
        raise InvalidTokenError("unknown or malformed token") from None


def _verify_signature(
    token: str, issuer: Issuer, keys: Sequence[PublicKey], header: dict[str, Any]
) -> tuple[dict[str, Any], str]:
    """Verify the signature, issuer and ``aud``. Return the claims and the fingerprint of the signing key."""
    candidates: list[tuple[Any, str]] = [(secret, fingerprint(secret)) for secret in issuer.secrets]
    if not candidates:
        kid = header.get("kid")
        matching = [jwk for jwk in keys if jwk.algorithm == header["alg"] and (kid is None or jwk.kid == kid)]
        if not matching:
            raise UnknownKeyError("token is signed with a key that is not in the issuer's JWKS")
        candidates = [(jwk.key, jwk.fingerprint) for jwk in matching]
    options = {**_OPTIONS, "verify_aud": issuer.audience_claim == STANDARD_AUDIENCE_CLAIM}
    for key, key_fingerprint in candidates:
        try:
            return jwt.decode(
                token,
                jwt.Key.load(key, SYMMETRIC_ALGORITHM) if issuer.secrets else key,
                [SYMMETRIC_ALGORITHM] if issuer.secrets else [header["alg"]],
                options,  # type: ignore[arg-type]
                audience=issuer.audience or None,
                issuer=issuer.name,
            ), key_fingerprint
        except jwt.InvalidSignatureError:
            continue
        except jwt.MissingRequiredClaimError:
            raise InvalidTokenError(
                "token audience (aud) is missing; if the issuer uses another claim, set audience-claim in the auth file"
            ) from None
        except jwt.InvalidAudienceError:
            raise InvalidTokenError("token audience (aud) is missing or does not match") from None
        except jwt.PyJWTError, ValueError:
            raise InvalidTokenError("token has an invalid claim") from None
    raise InvalidTokenError("token signature is invalid")


def _check_validity_period(claims: dict[str, Any], now_s: float) -> int:
    """Validate ``exp`` and ``nbf``, and return the expiry time plus leeway in Unix seconds."""
    expires_at = _numeric_date(claims.get("exp"))
    not_before = _numeric_date(claims.get("nbf", 0))
    if expires_at is None:
        raise InvalidTokenError("token has no valid expiration time (exp)")
    if not_before is None or not_before > now_s + LEEWAY_S:
        raise InvalidTokenError("token is not valid yet (nbf)")
    if expires_at + LEEWAY_S <= now_s:
        raise InvalidTokenError("token has expired")
    return int(expires_at) + LEEWAY_S


def _numeric_date(value: object) -> float | None:
    """Return the value if it is a valid NumericDate, otherwise None."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        return None
    return value if 0 <= value <= MAX_TIMESTAMP_S else None


def _claimed_scopes(claims: dict[str, Any], issuer: Issuer) -> list[str]:
    """Return the scopes in the issuer's configured claim, which is a list or a space-separated string."""
    value = claims.get(issuer.claim) if issuer.claim is not None else None
    if isinstance(value, str):
        value = value.split(" ")
    return filter_valid_scopes(item for item in value if isinstance(item, str)) if isinstance(value, list) else []
