"""Tests for JWT verification, including the attacks described in RFC 8725."""

import base64
import hashlib
import hmac
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.auth.jwt_verifier import (
    InvalidTokenError,
    UnknownKeyError,
    VerifiedClaims,
    parse_jwks,
    unverified_issuer,
    verify,
)
from durable_streams_cluster.auth.policy import BUILTIN_ISSUER, parse
from tests.cluster.auth.factories import (
    EC,
    ED,
    ISSUER,
    NOW_S,
    POLICY,
    RSA,
    SIGNING_KEY,
    external_token,
    jwks,
    mint_token,
)

ISSUERS = parse(POLICY).issuers
KEYS = parse_jwks(jwks(rsa=RSA, ec=EC, ed=ED), ISSUERS[ISSUER].algorithms)


def verify_token(token: str, now_s: float = NOW_S) -> VerifiedClaims:
    name = unverified_issuer(token)
    if name not in ISSUERS:
        raise InvalidTokenError(f"unknown issuer: {name}")
    return verify(token, ISSUERS[name], KEYS, int(1000 * now_s))


def encode_segment(value: Any) -> str:
    text = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(text).decode().rstrip("=")


def forge_token(header: dict[str, Any], claims: dict[str, Any], key: bytes = SIGNING_KEY.encode()) -> str:
    """Return a token signed with HMAC-SHA256, regardless of the algorithm in the header."""
    signed = f"{encode_segment(header)}.{encode_segment(claims)}"
    return f"{signed}.{encode_segment(hmac.digest(key, signed.encode(), hashlib.sha256))}"


def test_verifies_builtin_issuer_token() -> None:
    verified = verify_token(mint_token("read:chats/42 append:log openid", sub="ann"))
    assert verified.subject == "ann"
    assert verified.scopes.texts == ("read:chats/42", "append:log"), "scopes of other services are ignored"
    assert verified.expires_at_ms == 1000 * (NOW_S + 70)


@pytest.mark.parametrize(("key", "algorithm", "kid"), [(RSA, "RS256", "rsa"), (EC, "ES256", "ec"), (ED, "EdDSA", "ed")])
def test_verifies_external_issuer_token(key: Any, algorithm: str, kid: str) -> None:
    verified = verify_token(external_token(key, algorithm, kid, streams=["read:news", 7]))
    assert verified.scopes.texts == ("all:users/ann/", "read:news")
    assert verify_token(external_token(key, algorithm, None)).scopes.texts == ("all:users/ann/",), (
        "without kid, all keys are tried"
    )


def test_audience_claim_replaces_aud() -> None:
    issuer = parse(POLICY.replace("[[issuer]]", '[[issuer]]\naudience-claim = "client_id"')).issuers[ISSUER]
    for aud in (None, "https://api.test/"):
        token = external_token(aud=aud, client_id="streams")
        assert verify(token, issuer, KEYS, 1000 * NOW_S).audiences == ("streams",)
    for client_id in (None, "", "other", "streams-2", ["other"], {"streams": 1}, 7):
        with pytest.raises(InvalidTokenError, match=r"audience \(client_id\)"):
            verify(external_token(client_id=client_id), issuer, KEYS, 1000 * NOW_S)


def test_rejects_client_id_by_default_and_names_the_setting() -> None:
    with pytest.raises(InvalidTokenError, match="set audience-claim"):
        verify_token(external_token(aud=None, client_id="streams"))


CLAIMS = {"iss": BUILTIN_ISSUER, "scope": "all:*", "exp": NOW_S + 60}
PUBLIC_KEY_PEM = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
UNTRUSTED_KEY = rsa.generate_private_key(65537, 2048)


@pytest.mark.parametrize(
    ("token", "message"),
    [
        ("", "malformed token"),
        ("a.b", "malformed token"),
        ("a.b.c", "malformed token"),
        (9000 * "a", "longer than 8192 bytes"),
        (mint_token("all:*", exp=NOW_S - 11), "has expired"),
        (mint_token("all:*", exp=None), "no valid expiration time"),
        (mint_token("all:*", exp="soon"), "no valid expiration time"),
        (forge_token({"alg": "HS256"}, {**CLAIMS, "exp": True}), "no valid expiration time"),
        (forge_token({"alg": "HS256"}, {**CLAIMS, "exp": 10**400}), "no valid expiration time"),
        (mint_token("all:*", nbf=NOW_S + 11), "not valid yet"),
        (mint_token("all:*", key="an untrusted signing key of sufficient length"), "signature is invalid"),
        (mint_token("all:*") + "xx", "malformed token|signature is invalid"),
        (mint_token("all:*", iss="https://elsewhere.test/"), "unknown issuer"),
        (mint_token("all:*", iss=None), "unknown issuer"),
        (external_token(aud="another"), "audience"),
        (external_token(aud=None), "audience"),
        (external_token(UNTRUSTED_KEY), "signature is invalid"),
        (external_token(sub="ann/../bob"), "not a valid path segment"),
        (external_token(sub=".."), "not a valid path segment"),
        (external_token(sub=None), "not a valid path segment"),
        # Unsigned tokens, with each spelling of the "none" algorithm.
        (f"{encode_segment({'alg': 'none'})}.{encode_segment(CLAIMS)}.", "signed with HS256"),
        (f"{encode_segment({'alg': 'None'})}.{encode_segment(CLAIMS)}.", "signed with HS256"),
        (f"{encode_segment({'alg': ''})}.{encode_segment(CLAIMS)}.", "signed with HS256"),
        (f"{encode_segment({})}.{encode_segment(CLAIMS)}.", "signed with HS256"),
        # Algorithm confusion: the public key used as an HMAC secret.
        (
            forge_token({"alg": "HS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}, PUBLIC_KEY_PEM),
            "signed with RS256 or",
        ),
        (
            forge_token({"alg": "RS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER, "aud": "streams"}, PUBLIC_KEY_PEM),
            "signature",
        ),
        # A key used with the wrong algorithm.
        (forge_token({"alg": "ES256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}), "not in the issuer's JWKS"),
        # A key supplied by the token itself.
        (
            forge_token({"alg": "HS256", "jwk": {"kty": "oct", "k": encode_segment(b"k" * 32)}}, CLAIMS, b"k" * 32),
            "signature",
        ),
        (forge_token({"alg": "HS256", "jku": "https://evil.test/"}, CLAIMS, b"k" * 32), "signature"),
        (forge_token({"alg": "HS256", "crit": ["exp"]}, CLAIMS), "malformed token"),
        (forge_token({"alg": "HS256", "b64": False, "crit": ["b64"]}, CLAIMS), "malformed token"),
    ],
)
def test_rejects_invalid_token(token: str, message: str) -> None:
    with pytest.raises(InvalidTokenError, match=message) as raised:
        verify_token(token)
    assert not token or token not in str(raised.value)


@pytest.mark.parametrize("kid", ["other", "../../dev/null", "rsa' OR '1'='1", "", "rsa\x00"])
def test_rejects_unknown_key_id(kid: str) -> None:
    with pytest.raises(UnknownKeyError):
        verify_token(external_token(kid=kid))


def test_tolerates_clock_skew_within_leeway() -> None:
    assert verify_token(mint_token("read:a"), NOW_S + 69)
    assert verify_token(mint_token("read:a", nbf=NOW_S + 9))
    with pytest.raises(InvalidTokenError, match="has expired"):
        verify_token(mint_token("read:a"), NOW_S + 70)


def test_subject_is_escaped_as_one_path_segment() -> None:
    scopes = verify_token(external_token(sub="*")).scopes
    assert scopes.allows("read", "users/*/1")
    assert not scopes.allows("read", "users/ann/1")
    assert verify_token(external_token(sub="yjs")).scopes.allows("read", "users/yjs/1")
    assert verify_token(external_token(sub="a b|c%2Fd")).scopes.allows("read", "users/a b|c%2Fd/1")


@pytest.mark.parametrize(
    "text", ["", "{}", "[]", '{"keys": []}', '{"keys": [{"kty": "oct", "k": "AAAA"}]}', "[" * 9999]
)
def test_rejects_invalid_jwks(text: str) -> None:
    with pytest.raises(ValueError, match="invalid JWKS"):
        parse_jwks(text, ["RS256"])


def test_ignores_keys_of_other_algorithms() -> None:
    assert [key.kid for key in parse_jwks(jwks(rsa=RSA, ec=EC), ["ES256"])] == ["ec"]


@given(st.text(), st.dictionaries(st.text(max_size=4), st.integers() | st.text()), st.binary(max_size=40))
def test_arbitrary_input_raises_invalid_token_error(text: str, header: dict[str, Any], claims: bytes) -> None:
    for token in (
        text,
        f"{encode_segment(header)}.{encode_segment(claims)}.",
        forge_token(header, {**CLAIMS, "iss": text}, claims),
    ):
        with pytest.raises(InvalidTokenError):
            verify_token(token)
