"""The namespaces of subscription IDs.

An ID of the form ``NAME~ID`` belongs to the tenant NAME. A request of that tenant may omit the prefix, so every ID that
a tenant chooses lies in its own namespace. The HTTP routes and the gRPC servicer add the prefix, because the full ID
decides which shard executes the request.
"""

from contextlib import suppress
from functools import lru_cache

import jwt

from durable_streams_cluster.auth.scopes import Scopes
from durable_streams_cluster.common.text import quote_value
from durable_streams_cluster.features.subscriptions import validation
from durable_streams_cluster.features.subscriptions.authorization import forbidden
from durable_streams_cluster.features.subscriptions.signing import MAX_CACHED_TOKENS
from durable_streams_proto.scopes import TENANTS_PREFIX

SEPARATOR = "~"


def qualify(name: str, scopes: Scopes) -> str:
    """Return the full ID of the subscription that a caller with these scopes calls ``name``."""
    prefixes = _find_prefixes(scopes)
    if prefixes is None or len(prefixes) != 1 or not name or name.startswith(prefixes):
        return name
    return prefixes[0] + name


def qualify_by_token(name: str, token: str) -> str:
    """Return the full ID for a request with a worker token. The subscription's shard verifies the token."""
    if not name or len(token) > validation.MAX_TOKEN_BYTES:
        return name
    subject = _read_subject(token)
    return subject if subject.partition(SEPARATOR)[2] == name else name


@lru_cache(MAX_CACHED_TOKENS)
def _read_subject(token: str) -> str:
    """Return the unverified subject of a token, or an empty string if it has none."""
    with suppress(jwt.PyJWTError, ValueError, RecursionError):
        subject = jwt.decode(token, options={"verify_signature": False}).get("sub")
        if isinstance(subject, str) and subject.isprintable():
            return subject
    return ""


def check_may_create(name: str, scopes: Scopes) -> None:
    """Raise ``SubscriptionError`` unless a full ID lies in a namespace that the scopes give access to."""
    prefixes = _find_prefixes(scopes)
    if prefixes is None or name.startswith(prefixes):
        return
    if prefixes:
        example = quote_value(prefixes[0] + name)
        raise forbidden(f"the token is for several tenants, so the ID must name one of them, as in {example}")
    if SEPARATOR in name:
        raise forbidden(f"an ID that contains {SEPARATOR!r} belongs to a tenant; use another ID")


def _find_prefixes(scopes: Scopes) -> tuple[str, ...] | None:
    """Return the ID prefix of each tenant that a ``subscribe`` scope names, or None if one covers all tenants."""
    if scopes.allows("subscribe", TENANTS_PREFIX):
        return None
    prefixes = set()
    for path in scopes.granted_paths("subscribe"):
        tenant, slash, _ = path.removeprefix(TENANTS_PREFIX).partition("/")
        if path.startswith(TENANTS_PREFIX) and slash:
            # With the separator escaped, no prefix starts with that of another tenant.
            prefixes.add(tenant.replace("%", "%25").replace(SEPARATOR, "%7E") + SEPARATOR)
    return tuple(sorted(prefixes))
