"""Fuzz targets for authentication and authorization: invalid input is rejected, and scopes cannot be escalated."""

import base64
import hashlib
import hmac
import json
from urllib.parse import unquote

from durable_streams_cluster.api.validation import BadRequest, validate_path
from durable_streams_cluster.auth.jwt_verifier import InvalidTokenError, unverified_issuer, verify
from durable_streams_cluster.auth.policy import BUILTIN_ISSUER, Policy, parse
from durable_streams_cluster.auth.scopes import Scopes
from durable_streams_proto.scopes import PATHLESS_SCOPES
from tests.fuzz.assertions import assert_error_message

NOW_S = 1_750_000_000
KEY = "the key that signs our own tokens, which is long"
POLICY = parse(f'[signing]\nkeys = ["{KEY}"]')
ISSUER = POLICY.issuers[BUILTIN_ISSUER]


def sign_token(claims: bytes, header: bytes = b'{"alg":"HS256"}') -> str:
    text = f"{_base64url(header)}.{_base64url(claims)}"
    return f"{text}.{_base64url(hmac.digest(KEY.encode(), text.encode(), hashlib.sha256))}"


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


VALID_CLAIMS = json.dumps({"iss": BUILTIN_ISSUER, "exp": NOW_S + 60, "scope": "read:chats/42"}).encode()
TOKEN = sign_token(VALID_CLAIMS)


def check_token(data: bytes) -> None:
    """Check that a mutated token is either rejected or has its original scopes."""
    token = data.decode("latin-1")
    try:
        principal = verify(token, ISSUER, (), 1000 * NOW_S) if unverified_issuer(token) == BUILTIN_ISSUER else None
    except InvalidTokenError as error:
        _assert_safe_message(error, token)
        return
    assert principal is None or principal.scopes.texts == ("read:chats/42",), "a token was forged"


def check_claims(data: bytes) -> None:
    """Check that a correctly signed token is accepted only as far as its claims allow.

    The input is the JWT header, a line feed, and the claims.
    """
    header, _, claims = data.partition(b"\n")
    token = sign_token(claims, header)
    try:
        unverified_issuer(token)
        principal = verify(token, ISSUER, (), 1000 * NOW_S)
    except InvalidTokenError as error:
        _assert_safe_message(error, token)
        return
    payload = json.loads(claims)
    assert payload["iss"] == BUILTIN_ISSUER
    assert NOW_S < payload["exp"] + 10 <= principal.expires_at_ms / 1000 + 1
    assert json.loads(header)["alg"] == "HS256"
    assert set(principal.scopes.texts) <= set(_scope_entries(payload.get("scope")))


def _scope_entries(scope: object) -> list[str]:
    entries = scope.split(" ") if isinstance(scope, str) else scope
    return [entry for entry in entries if isinstance(entry, str)] if isinstance(entries, list) else []


def check_scopes(data: bytes) -> None:
    """Check that a scope allows exactly what it states. The input is the scope, a line feed, and a stream path."""
    text, _, path = data.decode("utf-8", "replace").partition("\n")
    try:
        scopes = Scopes([text])
        validate_path(path, "path", 256)
    except ValueError as error:
        assert_error_message(error)
        return
    except BadRequest:
        return
    if text in PATHLESS_SCOPES:
        assert not scopes.allows("read", path)
        return
    actions, _, resource = text.partition(":")
    allows_read = actions == "all" or "read" in actions.split("+")
    parents = [path[: index + 1] for index, char in enumerate(path) if char == "/"]
    expected = allows_read and (resource == "*" or unquote(resource) in (path, *parents))
    assert scopes.allows("read", path) is expected


def check_policy(data: bytes) -> None:
    """Check that an auth file yields either a valid policy or an error that leaks no secret."""
    text = data.decode("utf-8", "replace")
    try:
        policy = parse(text)
    except ValueError as error:
        _assert_safe_message(error, KEY)
        return
    assert isinstance(policy, Policy)
    for issuer in policy.issuers.values():
        assert issuer.secrets or issuer.jwks
        assert (issuer.algorithms == ("HS256",)) is bool(issuer.secrets), "HS256 must never use a public key"
        assert all(len(secret) >= 32 for secret in issuer.secrets)


def _assert_safe_message(error: Exception, secret: str) -> None:
    assert_error_message(error)
    assert len(secret) < 20 or secret not in str(error)
