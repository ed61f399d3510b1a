"""Tokens that say what may be done, made by who has the signing key of a cluster: a backend, for its browsers.

::

    token = tokens.mint(key, read="chats/42", ttl_s=3600)
    url = f"https://streams.example.com/v1/stream/chats/42?access_token={token}"

They are JWTs (RFC 7519), and nothing has to be asked to make one. Whoever has a token can do what it says until it
ends: give each user one of their own, that allows as little as will do, for as short a time.
"""

import base64
import hashlib
import hmac
import json
import tomllib
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

ISSUER = "durable-streams"
"""Of tokens that are signed with a cluster's own keys."""
MIN_KEY = 32
"""Characters."""

Paths = str | Sequence[str]
"""One path or several. One that ends with ``/`` stands for all that is below it, ``*`` for every stream."""


def mint(
    key: str,
    *,
    read: Paths = (),
    append: Paths = (),
    create: Paths = (),
    allow: Sequence[str] = (),
    subject: str = "",
    ttl_s: float = 3600.0,
) -> str:
    """A token.

    Args:
        key: The first of ``signing.keys`` in the cluster's auth-file.
        read: What may be read, live or not.
        append: What may be appended to, and closed.
        create: What may be created.
        allow: More, as in the auth-file: ``delete:chats/42``, ``list:chats/``, ``admin``. Paths are percent-encoded
            there.
        subject: Who it is for. Limits are kept by subject; without one, each token has its own.
        ttl_s: For how long it holds, in seconds.

    Raises:
        ValueError: the key is too short, or the token would allow nothing, or never.
    """
    if len(key) < MIN_KEY:
        raise ValueError(f"a signing key has {MIN_KEY} characters or more")
    if ttl_s <= 0:
        raise ValueError(f"a token that holds for {ttl_s:g} seconds is of no use")
    grants = [*_grants("read", read), *_grants("append", append), *_grants("create", create), *allow]
    if not grants:
        raise ValueError("a token has to allow something")
    if any(" " in each for each in grants):
        raise ValueError("a grant has no spaces: write %20 in its path")
    now_s = datetime.now(UTC).timestamp()
    claims = {"iss": ISSUER, "iat": int(now_s), "exp": int(now_s + ttl_s) + 1, "scope": " ".join(grants)}
    if subject:
        claims["sub"] = subject
    signed = f"{_part({'alg': 'HS256', 'typ': 'JWT'})}.{_part(claims)}"
    return f"{signed}.{_encoded(hmac.digest(key.encode(), signed.encode(), hashlib.sha256))}"


def signing_key(auth_file: Path) -> str:
    """The key that signs tokens of a cluster, out of its auth-file.

    Raises:
        OSError: the file cannot be read.
        ValueError: it has no key.
    """
    try:
        return str(tomllib.loads(auth_file.read_text(encoding="utf-8"))["signing"]["keys"][0])
    except (ValueError, LookupError, TypeError):
        raise ValueError(f"{auth_file} has no signing key: [signing] keys = [...]") from None


def _grants(operation: str, paths: Paths) -> list[str]:
    found = [paths] if isinstance(paths, str) else paths
    return [f"{operation}:{path if path == '*' else quote(path)}" for path in found]


def _part(said: object) -> str:
    return _encoded(json.dumps(said, separators=(",", ":")).encode())


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
