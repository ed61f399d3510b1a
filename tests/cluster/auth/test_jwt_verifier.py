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

from durable_streams_cluster.auth.jwt_verifier import Believed, Rejected, UnknownKey, issuer_of, read_keys, verify
from durable_streams_cluster.auth.policy import OWN_ISSUER, parse
from tests.cluster.auth.factories import EC, ED, ISSUER, NOW_S, POLICY, RSA, SIGNING, issued, jwks, minted

ISSUERS = parse(POLICY).issuers
KEYS = read_keys(jwks(rsa=RSA, ec=EC, ed=ED), ISSUERS[ISSUER].algorithms)


def judge(token: str, now_s: float = NOW_S) -> Believed:
    name = issuer_of(token)
    if name not in ISSUERS:
        raise Rejected(f"unknown issuer: {name}")
    return verify(token, ISSUERS[name], KEYS, int(1000 * now_s))


def part(said: Any) -> str:
    text = said if isinstance(said, bytes) else json.dumps(said).encode()
    return base64.urlsafe_b64encode(text).decode().rstrip("=")


def by_hand(header: dict[str, Any], claims: dict[str, Any], key: bytes = SIGNING.encode()) -> str:
    """Return a token signed with HMAC-SHA256, regardless of the algorithm in the header."""
    signed = f"{part(header)}.{part(claims)}"
    return f"{signed}.{part(hmac.digest(key, signed.encode(), hashlib.sha256))}"


def test_our_own() -> None:
    believed = judge(minted("read:chats/42 append:log openid", sub="ann"))
    assert believed.subject == "ann"
    assert believed.grants.texts == ("read:chats/42", "append:log"), "scopes of other services are ignored"
    assert believed.until_ms == 1000 * (NOW_S + 70)


@pytest.mark.parametrize(("key", "algorithm", "kid"), [(RSA, "RS256", "rsa"), (EC, "ES256", "ec"), (ED, "EdDSA", "ed")])
def test_another_issuers(key: Any, algorithm: str, kid: str) -> None:
    believed = judge(issued(key, algorithm, kid, streams=["read:news", 7]))
    assert believed.grants.texts == ("all:users/ann/", "read:news")
    assert judge(issued(key, algorithm, None)).grants.texts == ("all:users/ann/",), "without kid, all keys are tried"


CLAIMS = {"iss": OWN_ISSUER, "scope": "all:*", "exp": NOW_S + 60}
PUBLIC = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
STRANGER = rsa.generate_private_key(65537, 2048)


@pytest.mark.parametrize(
    ("token", "message"),
    [
        ("", "malformed token"),
        ("a.b", "malformed token"),
        ("a.b.c", "malformed token"),
        (9000 * "a", "longer than 8192 bytes"),
        (minted("all:*", exp=NOW_S - 11), "has expired"),
        (minted("all:*", exp=None), "no valid expiration time"),
        (minted("all:*", exp="soon"), "no valid expiration time"),
        (by_hand({"alg": "HS256"}, {**CLAIMS, "exp": True}), "no valid expiration time"),
        (by_hand({"alg": "HS256"}, {**CLAIMS, "exp": 10**400}), "no valid expiration time"),
        (minted("all:*", nbf=NOW_S + 11), "not valid yet"),
        (minted("all:*", key="an untrusted signing key of sufficient length"), "signature is invalid"),
        (minted("all:*") + "xx", "malformed token|signature is invalid"),
        (minted("all:*", iss="https://elsewhere.test/"), "unknown issuer"),
        (minted("all:*", iss=None), "unknown issuer"),
        (issued(aud="another"), "audience"),
        (issued(aud=None), "audience"),
        (issued(STRANGER), "signature is invalid"),
        (issued(sub="ann/../bob"), "not a valid path segment"),
        (issued(sub=".."), "not a valid path segment"),
        (issued(sub=None), "not a valid path segment"),
        # Unsigned tokens, with each spelling of the "none" algorithm.
        (f"{part({'alg': 'none'})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({'alg': 'None'})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({'alg': ''})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({})}.{part(CLAIMS)}.", "signed with HS256"),
        # Algorithm confusion: the public key used as an HMAC secret.
        (by_hand({"alg": "HS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}, PUBLIC), "signed with RS256 or"),
        (by_hand({"alg": "RS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER, "aud": "streams"}, PUBLIC), "signature"),
        # A key used with the wrong algorithm.
        (by_hand({"alg": "ES256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}), "not in the issuer's JWKS"),
        # A key supplied by the token itself.
        (by_hand({"alg": "HS256", "jwk": {"kty": "oct", "k": part(b"k" * 32)}}, CLAIMS, b"k" * 32), "signature"),
        (by_hand({"alg": "HS256", "jku": "https://evil.test/"}, CLAIMS, b"k" * 32), "signature"),
        (by_hand({"alg": "HS256", "crit": ["exp"]}, CLAIMS), "malformed token"),
        (by_hand({"alg": "HS256", "b64": False, "crit": ["b64"]}, CLAIMS), "malformed token"),
    ],
)
def test_what_is_not_believed(token: str, message: str) -> None:
    with pytest.raises(Rejected, match=message) as raised:
        judge(token)
    assert not token or token not in str(raised.value)


@pytest.mark.parametrize("kid", ["other", "../../dev/null", "rsa' OR '1'='1", "", "rsa\x00"])
def test_a_key_id_only_chooses_among_the_issuers_keys(kid: str) -> None:
    with pytest.raises(UnknownKey):
        judge(issued(kid=kid))


def test_clocks_may_differ_a_little() -> None:
    assert judge(minted("read:a"), NOW_S + 69)
    assert judge(minted("read:a", nbf=NOW_S + 9))
    with pytest.raises(Rejected, match="has expired"):
        judge(minted("read:a"), NOW_S + 70)


def test_a_subject_stays_one_part_of_a_path() -> None:
    grants = judge(issued(sub="*")).grants
    assert grants.allow("read", "users/*/1")
    assert not grants.allow("read", "users/ann/1")
    assert judge(issued(sub="yjs")).grants.allow("read", "users/yjs/1")
    assert judge(issued(sub="a b|c%2Fd")).grants.allow("read", "users/a b|c%2Fd/1")


@pytest.mark.parametrize(
    "text", ["", "{}", "[]", '{"keys": []}', '{"keys": [{"kty": "oct", "k": "AAAA"}]}', "[" * 9999]
)
def test_what_is_no_set_of_public_keys(text: str) -> None:
    with pytest.raises(ValueError, match="invalid JWKS"):
        read_keys(text, ["RS256"])


def test_keys_are_for_what_the_policy_says() -> None:
    assert [each.kid for each in read_keys(jwks(rsa=RSA, ec=EC), ["ES256"])] == ["ec"]


@given(st.text(), st.dictionaries(st.text(max_size=4), st.integers() | st.text()), st.binary(max_size=40))
def test_whatever_comes_is_refused_in_words(text: str, header: dict[str, Any], claims: bytes) -> None:
    for token in (text, f"{part(header)}.{part(claims)}.", by_hand(header, {**CLAIMS, "iss": text}, claims)):
        with pytest.raises(Rejected):
            judge(token)
