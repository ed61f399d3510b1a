"""Offline minting of scoped access tokens with a cluster's signing key.

Typically, an application's backend mints a token and passes it to a browser.

::

    token = tokens.mint(key, read="chats/42", ttl_s=3600)
    url = f"https://streams.example.com/v1/stream/chats/42?access_token={token}"

Tokens are JWTs (RFC 7519). Anyone who holds one has its scopes until it expires, so give each user a separate token
with the narrowest scopes and the shortest lifetime that suffice.
"""

import base64
import hashlib
import hmac
import json
import tomllib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

from durable_streams_common.home import expand_home
from durable_streams_common.text_files import read_text
from durable_streams_proto.scopes import ALL, PATHLESS_SCOPES, WILDCARD, parse_path_scope

ISSUER = "durable-streams"
"""The ``iss`` claim of tokens that are signed with a cluster's own keys."""
MIN_KEY_LENGTH = 32
"""The minimum length of a signing key, in characters."""

Paths = str | Sequence[str]
"""One or more stream paths, without percent-encoding.

A path matches exactly one stream, unless it ends with ``/``: ``users/ann/`` matches every stream under that prefix,
but not ``users/ann`` or ``users/ann2/a``. The path ``*`` matches every stream. No other character has a special
meaning. To put a user's name in a path, use ``tenant_prefix``, which also escapes slashes.
"""


def mint(
    key: str,
    *,
    read: Paths = (),
    append: Paths = (),
    create: Paths = (),
    delete: Paths = (),
    list: Paths = (),  # noqa: A002
    subscribe: Paths = (),
    wake: Paths = (),
    all: Paths = (),  # noqa: A002
    allow: Sequence[str] = (),
    subject: str = "",
    ttl_s: float = 3600.0,
) -> str:
    """Create a signed access token. This sends no request.

    Args:
        key: The first entry of ``signing.keys`` in the cluster's auth file.
        read: The paths that the holder may read, including live reads.
        append: The paths that the holder may append to and close.
        create: The paths that the holder may create.
        delete: The paths that the holder may delete and trim, and whose lifetime it may change.
        list: The prefixes whose streams the holder may list.
        subscribe: The paths that the holder may watch with subscriptions, which also require ``read``.
        wake: The paths that the holder may name as the wake stream of a subscription.
        all: The paths on which the holder may perform all seven operations.
        allow: The scopes that have no path: ``admin``, ``proxy``, ``revoke`` and ``delegate``. A constant scope from
            an auth file is also accepted if its path needs no percent-encoding. Never build one from a variable.
        subject: The principal's name. Limits apply per subject, or per token if there is no subject. Only a token
            with a subject can be revoked, with ``Client.revoke_tokens``.
        ttl_s: The token's lifetime, in seconds.

    Returns:
        The encoded JWT.

    Raises:
        ValueError: The key is too short, ``ttl_s`` is not positive, there is no scope, or a scope is invalid. A
            path such as ``chats/*`` is invalid: write ``chats/``.
    """
    if len(key) < MIN_KEY_LENGTH:
        raise ValueError(f"the signing key must have at least {MIN_KEY_LENGTH} characters")
    if ttl_s <= 0:
        raise ValueError(f"the token lifetime must be positive, got {ttl_s:g} seconds")
    paths_by_operation = {
        "read": read,
        "append": append,
        "create": create,
        "delete": delete,
        "list": list,
        "subscribe": subscribe,
        "wake": wake,
        ALL: all,
    }
    for scope in allow:
        _check_constant_scope(scope)
    scopes = [*_build_scopes(paths_by_operation), *allow]
    if not scopes:
        raise ValueError("a token requires at least one scope")
    for scope in scopes:
        if scope not in PATHLESS_SCOPES:
            parse_path_scope(scope)  # A node would ignore an invalid scope, because it may belong to another service.
    now_s = datetime.now(UTC).timestamp()
    # Whole seconds make the tokens of one second equal, so that their live reads can share a call.
    claims = {"iss": ISSUER, "iat": int(now_s), "exp": int(now_s + ttl_s) + 1, "scope": " ".join(scopes)}
    if subject:
        claims["sub"] = subject
    signing_input = f"{_encode_segment({'alg': 'HS256', 'typ': 'JWT'})}.{_encode_segment(claims)}"
    return f"{signing_input}.{_encode_base64url(hmac.digest(key.encode(), signing_input.encode(), hashlib.sha256))}"


def signing_key(auth_file: Path) -> str:
    """Read the current signing key from a cluster's auth file.

    Args:
        auth_file: The path of the TOML file.

    Returns:
        The first entry of ``signing.keys``.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is invalid or has no signing key.
    """
    text = read_text(Path(expand_home(auth_file)))
    try:
        return str(tomllib.loads(text)["signing"]["keys"][0])
    except ValueError, LookupError, TypeError:
        raise ValueError(f"{auth_file} has no signing key: [signing] keys = [...]") from None


def _check_constant_scope(scope: str) -> None:
    """Reject a scope that a node would decode or split, because it could then grant access to another path."""
    if quote(scope, safe="/+:" + WILDCARD) != scope:
        raise ValueError(
            f"invalid scope {scope!r}: it has a special character; "
            "pass the path, without percent-encoding, in the argument for its operation, such as read"
        )


def _build_scopes(paths_by_operation: Mapping[str, Paths]) -> list[str]:
    """Return one scope for each path, which keeps the token short."""
    operations_by_path: dict[str, list[str]] = {}
    for operation, paths in paths_by_operation.items():
        for path in [paths] if isinstance(paths, str) else paths:
            operations_by_path.setdefault(path, []).append(operation)
    scopes = []
    for path, operations in operations_by_path.items():
        names = ALL if ALL in operations else "+".join(operations)
        scopes.append(f"{names}:{_encode_path(path)}")
    return scopes


def _encode_path(path: str) -> str:
    if path.endswith("/" + WILDCARD):
        raise ValueError(f"invalid path {path!r}: to match a prefix, end the path with a slash, such as chats/")
    return WILDCARD if path == WILDCARD else quote(path)


def _encode_segment(value: object) -> str:
    return _encode_base64url(json.dumps(value, separators=(",", ":")).encode())


def _encode_base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
