"""The mapping of tenant names and chat IDs, which can contain any character, to segments of stream paths."""

import re

from durable_streams_proto.scopes import TENANTS_PREFIX

ESCAPE_PREFIX = "hex~"
_SPECIAL_CHARACTER = re.compile("[/*\x00-\x1f\x7f\ud800-\udfff]|%2[Aa]")
_ESCAPED_SEGMENT = re.compile(f"{ESCAPE_PREFIX}((?:[0-9a-f]{{2}})+)")


def tenant_prefix(tenant: str) -> str:
    """Return the path prefix of all streams of a tenant, without percent-encoding.

    Args:
        tenant: The name of a user or an organization.

    Returns:
        ``tenants/TENANT/``. A name that is not one valid path segment, such as ``a/b``, is escaped. So is a
        name with ``*`` or ``%2A``, so that the prefix also stands for itself in a subscription's pattern.

    Raises:
        ValueError: The name is empty.
    """
    if not tenant:
        raise ValueError("the tenant must not be empty; pass the ID of the signed-in user")
    return f"{TENANTS_PREFIX}{escape_segment(tenant)}/"


def escape_segment(name: str) -> str:
    """Return a name as one path segment. It is not percent-encoded: the transport does that.

    A name that is not a valid segment is replaced by ``hex~`` and its UTF-8 bytes in hexadecimal. So is a name that
    starts with ``hex~``, so that two names never share a segment, a name with ``*`` or ``%2A``, which are special
    in patterns, and ``-``, which would affect sharding.
    """
    if name.startswith(ESCAPE_PREFIX) or _SPECIAL_CHARACTER.search(name) or name in (".", "..", "-"):
        return ESCAPE_PREFIX + name.encode(errors="surrogatepass").hex()
    return name


def unescape_segment(segment: str) -> str:
    """Reverse ``escape_segment``. Lone surrogates are replaced, so that the result can be encoded as UTF-8."""
    escaped = _ESCAPED_SEGMENT.fullmatch(segment)
    return bytes.fromhex(escaped[1]).decode(errors="replace") if escaped else segment
