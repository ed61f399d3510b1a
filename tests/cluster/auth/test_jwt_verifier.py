"""Tokens that are believed, and those that only look as if they should be (RFC 8725)."""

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
        raise Rejected(f"not known: {name}")
    return verify(token, ISSUERS[name], KEYS, int(1000 * now_s))


def part(said: Any) -> str:
    text = said if isinstance(said, bytes) else json.dumps(said).encode()
    return base64.urlsafe_b64encode(text).decode().rstrip("=")


def by_hand(header: dict[str, Any], claims: dict[str, Any], key: bytes = SIGNING.encode()) -> str:
    """Signed with HMAC, whatever the header says."""
    signed = f"{part(header)}.{part(claims)}"
    return f"{signed}.{part(hmac.digest(key, signed.encode(), hashlib.sha256))}"


def test_our_own() -> None:
    believed = judge(minted("read:chats/42 append:log openid", sub="ann"))
    assert believed.subject == "ann"
    assert believed.grants.texts == ("read:chats/42", "append:log"), "words of others grant nothing"
    assert believed.until_ms == 1000 * (NOW_S + 70)


@pytest.mark.parametrize(("key", "algorithm", "kid"), [(RSA, "RS256", "rsa"), (EC, "ES256", "ec"), (ED, "EdDSA", "ed")])
def test_another_issuers(key: Any, algorithm: str, kid: str) -> None:
    believed = judge(issued(key, algorithm, kid, streams=["read:news", 7]))
    assert believed.grants.texts == ("all:users/ann/", "read:news")
    assert judge(issued(key, algorithm, None)).grants.texts == ("all:users/ann/",), "without a key id, all are tried"


CLAIMS = {"iss": OWN_ISSUER, "scope": "all:*", "exp": NOW_S + 60}
PUBLIC = RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
STRANGER = rsa.generate_private_key(65537, 2048)


@pytest.mark.parametrize(
    ("token", "why"),
    [
        ("", "not a token"),
        ("a.b", "not a token"),
        ("a.b.c", "not a token"),
        (9000 * "a", "longer than 8192 bytes"),
        (minted("all:*", exp=NOW_S - 11), "has expired"),
        (minted("all:*", exp=None), "says not when it ends"),
        (minted("all:*", exp="soon"), "says not when it ends"),
        (by_hand({"alg": "HS256"}, {**CLAIMS, "exp": True}), "says not when it ends"),
        (by_hand({"alg": "HS256"}, {**CLAIMS, "exp": 10**400}), "says not when it ends"),
        (minted("all:*", nbf=NOW_S + 11), "not valid yet"),
        (minted("all:*", key="another key, of somebody else, which is long"), "signature is wrong"),
        (minted("all:*") + "xx", "not a token|signature is wrong"),
        (minted("all:*", iss="https://elsewhere.test/"), "not known"),
        (minted("all:*", iss=None), "not known"),
        (issued(aud="another"), "for somebody else"),
        (issued(aud=None), "for somebody else"),
        (issued(STRANGER), "signature is wrong"),
        (issued(sub="ann/../bob"), "no part of a path"),
        (issued(sub=".."), "no part of a path"),
        (issued(sub=None), "no part of a path"),
        # No signature, in all ways of writing it.
        (f"{part({'alg': 'none'})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({'alg': 'None'})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({'alg': ''})}.{part(CLAIMS)}.", "signed with HS256"),
        (f"{part({})}.{part(CLAIMS)}.", "signed with HS256"),
        # The public key as a secret.
        (by_hand({"alg": "HS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}, PUBLIC), "signed with RS256 or"),
        (by_hand({"alg": "RS256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER, "aud": "streams"}, PUBLIC), "signature"),
        # A key for another algorithm than it is for.
        (by_hand({"alg": "ES256", "kid": "rsa"}, {**CLAIMS, "iss": ISSUER}), "does not have"),
        # A key that comes along.
        (by_hand({"alg": "HS256", "jwk": {"kty": "oct", "k": part(b"k" * 32)}}, CLAIMS, b"k" * 32), "signature"),
        (by_hand({"alg": "HS256", "jku": "https://evil.test/"}, CLAIMS, b"k" * 32), "signature"),
        (by_hand({"alg": "HS256", "crit": ["exp"]}, CLAIMS), "not a token"),
        (by_hand({"alg": "HS256", "b64": False, "crit": ["b64"]}, CLAIMS), "not a token"),
    ],
)
def test_what_is_not_believed(token: str, why: str) -> None:
    with pytest.raises(Rejected, match=why) as raised:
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
    with pytest.raises(ValueError, match="it "):
        read_keys(text, ["RS256"])


def test_keys_are_for_what_the_policy_says() -> None:
    assert [each.kid for each in read_keys(jwks(rsa=RSA, ec=EC), ["ES256"])] == ["ec"]


@given(st.text(), st.dictionaries(st.text(max_size=4), st.integers() | st.text()), st.binary(max_size=40))
def test_whatever_comes_is_refused_in_words(text: str, header: dict[str, Any], claims: bytes) -> None:
    for token in (text, f"{part(header)}.{part(claims)}.", by_hand(header, {**CLAIMS, "iss": text}, claims)):
        with pytest.raises(Rejected):
            judge(token)
