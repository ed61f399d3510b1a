"""Fuzz targets for authentication and authorization: invalid input is rejected, and scopes cannot be escalated."""

import base64
import hashlib
import hmac
import json
from urllib.parse import unquote

from durable_streams_cluster.api.validation import BadRequest, stream_path
from durable_streams_cluster.auth.jwt_verifier import Rejected, issuer_of, verify
from durable_streams_cluster.auth.policy import OWN_ISSUER, Policy, parse
from durable_streams_cluster.auth.scopes import ADMIN, PROXY, Grants
from tests.fuzz.assertions import told

NOW_S = 1_750_000_000
KEY = "the key that signs our own tokens, which is long"
POLICY = parse(f'[signing]\nkeys = ["{KEY}"]')
ISSUER = POLICY.issuers[OWN_ISSUER]


def signed(claims: bytes, header: bytes = b'{"alg":"HS256"}') -> str:
    text = f"{_encoded(header)}.{_encoded(claims)}"
    return f"{text}.{_encoded(hmac.digest(KEY.encode(), text.encode(), hashlib.sha256))}"


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


GOOD = json.dumps({"iss": OWN_ISSUER, "exp": NOW_S + 60, "scope": "read:chats/42"}).encode()
TOKEN = signed(GOOD)


def check_token(data: bytes) -> None:
    """Check that a mutated token is either rejected or has its original scopes."""
    token = data.decode("latin-1")
    try:
        believed = verify(token, ISSUER, (), 1000 * NOW_S) if issuer_of(token) == OWN_ISSUER else None
    except Rejected as error:
        _said(error, token)
        return
    assert believed is None or believed.grants.texts == ("read:chats/42",), "a token was forged"


def check_claims(data: bytes) -> None:
    """Check that a correctly signed token is accepted only as far as its claims allow.

    The input is the JWT header, a line feed, and the claims.
    """
    header, _, claims = data.partition(b"\n")
    token = signed(claims, header)
    try:
        issuer_of(token)
        believed = verify(token, ISSUER, (), 1000 * NOW_S)
    except Rejected as error:
        _said(error, token)
        return
    said = json.loads(claims)
    assert said["iss"] == OWN_ISSUER
    assert NOW_S < said["exp"] + 10 <= believed.until_ms / 1000 + 1
    assert json.loads(header)["alg"] == "HS256"
    assert set(believed.grants.texts) <= set(_words(said.get("scope")))


def _words(scope: object) -> list[str]:
    found = scope.split(" ") if isinstance(scope, str) else scope
    return [each for each in found if isinstance(each, str)] if isinstance(found, list) else []


def check_grants(data: bytes) -> None:
    """Check that a scope allows exactly what it states. The input is the scope, a line feed, and a stream path."""
    text, _, path = data.decode("utf-8", "replace").partition("\n")
    try:
        grants = Grants([text])
        stream_path(path, "path", 256)
    except ValueError as error:
        told(error)
        return
    except BadRequest:
        return
    if text in (ADMIN, PROXY):
        assert not grants.allow("read", path)
        return
    names, _, where = text.partition(":")
    reads = names == "all" or "read" in names.split("+")
    above = [path[: at + 1] for at, letter in enumerate(path) if letter == "/"]
    expected = reads and (where == "*" or unquote(where) in (path, *above))
    assert grants.allow("read", path) is expected


def check_policy(data: bytes) -> None:
    """Check that an auth file yields either a valid policy or an error that leaks no secret."""
    text = data.decode("utf-8", "replace")
    try:
        policy = parse(text)
    except ValueError as error:
        _said(error, KEY)
        return
    assert isinstance(policy, Policy)
    for issuer in policy.issuers.values():
        assert issuer.secrets or issuer.jwks
        assert (issuer.algorithms == ("HS256",)) is bool(issuer.secrets), "HS256 must never use a public key"
        assert all(len(each) >= 32 for each in issuer.secrets)


def _said(error: Exception, secret: str) -> None:
    told(error)
    assert len(secret) < 20 or secret not in str(error)
